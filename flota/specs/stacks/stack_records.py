"""Configs that stand for a stack's revision or a webhook: nothing mounts them, and lists omit them."""

from flota.v1.objects_pb2 import Config

RECORD = "flota.stack.record"


def is_record(config: Config) -> bool:
    """Whether a config stands for a stack's revision or a webhook."""
    return RECORD in config.spec.annotations.labels
