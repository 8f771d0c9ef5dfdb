"""Copies images between nodes: the server (serving.py) and the client (fetching.py) of images.proto."""
