"""Answers where a task's data is. Each folder imports only those above it.

states/     what the nodes have of a volume
placement/  where a task must run to find its data
preflight/  warnings before a service changes
"""
