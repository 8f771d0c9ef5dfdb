"""Workarounds that use grpcio's private API. They are the reason why pyproject.toml limits grpcio's version."""
