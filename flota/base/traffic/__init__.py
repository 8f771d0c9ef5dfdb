"""Measures TCP connections, and makes bulk data yield to other traffic."""
