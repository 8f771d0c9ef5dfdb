"""The routes of services: their labels, hosts and certificates."""
