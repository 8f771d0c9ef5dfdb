"""Moves tasks between nodes so that services are spread evenly."""
