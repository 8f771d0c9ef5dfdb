"""Prints the plan and the progress of a deploy, and ships a project's files."""
