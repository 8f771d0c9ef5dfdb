"""The web dashboard: server-rendered pages, updated over an event stream.

It calls the cluster with the CLI's client.
"""
