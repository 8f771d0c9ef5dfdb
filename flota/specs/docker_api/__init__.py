"""Stored objects in the JSON of Docker's API, for the gateway, `inspect` and the dashboard."""
