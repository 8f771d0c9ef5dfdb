"""Warnings about storage that a command gives before it changes a service."""
