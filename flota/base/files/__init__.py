"""Durable and complete file I/O, and facts about file systems."""
