"""The commands that act on one node's volumes, such as `volume create` and `volume rm`."""
