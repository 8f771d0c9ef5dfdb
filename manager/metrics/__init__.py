"""The manager's Prometheus metrics."""
