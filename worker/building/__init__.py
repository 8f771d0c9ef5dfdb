"""Builds images from Dockerfiles, on the runtime and the layers of this node (docs/internals/images.md)."""
