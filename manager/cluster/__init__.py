"""This manager's part in the cluster: creating it, unlocking its keys, and reaching its leader."""
