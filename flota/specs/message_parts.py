"""Finds the messages of certain types wherever they are nested in another message. Pure."""

from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from typing import Any

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message


class PartFinder:
    """Finds the messages of some types. It visits only the fields that can lead to one."""

    def __init__(self, types: Iterable[type[Message]]) -> None:
        self._wanted = frozenset(each.DESCRIPTOR.full_name for each in types)
        self._leading = cache(self._fields_that_lead)

    def occurs_in(self, outer: Any) -> bool:
        """Whether a message with the descriptor `outer` can be, or contain, a wanted message."""
        return outer.full_name in self._wanted or bool(self._leading(outer))

    def parts(self, message: Message) -> Iterator[Message]:
        """Yield each wanted message before those that it contains. The caller may change them in place."""
        if message.DESCRIPTOR.full_name in self._wanted:
            yield message
        leading = self._leading(message.DESCRIPTOR)
        for field, value in message.ListFields() if leading else ():
            if field not in leading:
                continue
            if isinstance(value, Message):
                yield from self.parts(value)
            else:
                for item in value.values() if isinstance(value, Mapping) else value:
                    yield from self.parts(item)

    def _fields_that_lead(self, outer: Descriptor) -> frozenset[FieldDescriptor]:
        return frozenset(field for field in outer.fields if not self._wanted.isdisjoint(_types_below(field)))


def _types_below(field: FieldDescriptor) -> set[str]:
    """Return the names of the field's message type and of all types that it can contain."""
    found: set[str] = set()
    pending = [field]
    while pending:
        inner = pending.pop().message_type
        if inner is not None and inner.full_name not in found:
            found.add(inner.full_name)
            pending += inner.fields
    return found
