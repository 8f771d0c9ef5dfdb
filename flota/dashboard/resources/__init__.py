"""The pages of secrets, configs and networks."""
