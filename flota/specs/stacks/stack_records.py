"""Configs that store a stack's revisions or its deploy lock: nothing mounts them, and lists omit them."""

from flota.v1.objects_pb2 import Config

RECORD = "flota.stack.record"


def is_record(config: Config) -> bool:
    """Whether a config stores a stack's revision or deploy lock."""
    return RECORD in config.spec.annotations.labels
