"""The WireGuard mesh that carries encrypted networks, and its keys."""
