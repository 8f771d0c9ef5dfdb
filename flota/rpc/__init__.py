"""flota.rpc: all use of gRPC: identities, channels, servers, authorisation, forwarding to the leader."""

import flota.base  # noqa: F401  (configures gRPC before it is imported)
