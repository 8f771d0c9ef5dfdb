"""Identities, certificates, join tokens, callers and their roles."""
