"""Changes of secrets and configs, inside a transaction."""
