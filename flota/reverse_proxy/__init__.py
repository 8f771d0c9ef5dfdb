"""The front door: HTTP and HTTPS for services, on every node, by HAProxy (docs/reference/reverse-proxy.md)."""
