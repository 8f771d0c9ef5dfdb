"""Sends the notices of manager/alerts and of deploys to their receivers."""
