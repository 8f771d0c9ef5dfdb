"""Changes of services and of their history, inside a transaction."""
