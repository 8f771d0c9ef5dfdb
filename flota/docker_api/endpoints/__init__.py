"""The endpoints of the Docker Engine API, one module per API section."""
