"""Layers: receives their tars, unpacks them, and recreates the tars from the directories."""
