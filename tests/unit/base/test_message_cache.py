"""Values that are derived from messages."""

from flota.base.message_cache import MessageCache
from flota.v1.objects_pb2 import Task


def test_only_replaced_messages_are_read_again() -> None:
    read = []
    cache = MessageCache(lambda task: read.append(task.slot) or task.slot)
    kept = Task(id="a", slot=0)
    for slot in (1, 2, 3):
        assert cache.values([kept, Task(id="b", slot=slot)]) == [0, slot]
    assert read == [0, 1, 2, 3]
