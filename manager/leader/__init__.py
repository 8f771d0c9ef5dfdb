"""Runs the leader's loops while this manager leads, and shields them from wrong clocks."""
