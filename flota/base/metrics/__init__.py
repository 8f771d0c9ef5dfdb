"""Creates and serves Prometheus metrics."""
