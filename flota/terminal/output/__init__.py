"""Writes to the screen: lines, tables and objects, for people and for programs."""
