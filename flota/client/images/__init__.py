"""Builds images, resolves their tags, and reads the user's logins to registries."""
