"""Workarounds that use grpcio's private API; pyproject.toml bounds its version for their sake."""
