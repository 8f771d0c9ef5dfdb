"""Texts for people: errors, problems and their remedies. Pure."""
