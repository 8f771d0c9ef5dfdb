"""The reverse proxy: HTTP and HTTPS for services on every node, using HAProxy (docs/reference/reverse-proxy.md)."""
