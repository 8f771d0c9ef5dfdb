"""Determines from a node's report whether a volume is in use."""

from flota.v1.types_pb2 import Volume


def is_dangling(volume: Volume) -> bool:
    """Whether it is certain that no container uses the volume, and no service names it."""
    return not (volume.task_ids or volume.services or volume.services_unknown)
