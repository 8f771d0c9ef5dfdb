"""Certificates for the hosts of routes, from a server that speaks ACME (RFC 8555), such as Let's Encrypt."""
