"""Formats stored objects as the JSON of Docker's API, for the Docker API server, `inspect` and the dashboard."""
