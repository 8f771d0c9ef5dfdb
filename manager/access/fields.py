"""Decides who may set each field of a spec, by the field's options in its .proto file (auth.proto).

Each field of the specs in ROOTS, at any depth, has one of two options: `(hold)`, which reserves the field for admins,
or an `(access)` class. A field with neither option is treated as admin-only, and makes a test fail.
"""

from collections.abc import Iterator
from functools import cache
from typing import Any

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from flota.v1.auth_pb2 import ACCESS_OPERATING, access, hold
from flota.v1.local_pb2 import CreateVolumeRequest
from flota.v1.specs_pb2 import ConfigSpec, NetworkSpec, SecretSpec, ServiceSpec

# The specs that operators write. Only admins write the specs of nodes and of the cluster.
ROOTS = (ServiceSpec, NetworkSpec, SecretSpec, ConfigSpec, CreateVolumeRequest)


@cache
def access_of(field: FieldDescriptor) -> int:
    """The field's `(access)` class."""
    return int(field.GetOptions().Extensions[access])


@cache
def admin_reason(field: FieldDescriptor) -> str:
    """Return a description of the field if only admins may set it, otherwise an empty string."""
    if words := field.GetOptions().Extensions[hold]:
        return str(words)
    return "" if access_of(field) else f"the field {field.name}"


def has_classified_parts(field: FieldDescriptor) -> bool:
    """Whether the field holds flota messages, whose fields are classified too. Maps and durations count as scalars."""
    # A route's resolution is refused as a whole in any spec (specs/rules/routes.py).
    kind = field.message_type if field.name != "resolution" else None
    return kind is not None and kind.full_name.startswith("flota.") and not kind.GetOptions().map_entry


def admin_fields(spec: Message) -> Iterator[str]:
    """Yield descriptions of the admin-only fields that are set in `spec`."""
    yield from _admin_fields(spec)
    if _has_unknown_fields(spec):
        # Unknown fields are stored, and a newer worker would act on them.
        yield "a field that this manager's release does not know"


def first_difference(spec: ServiceSpec, other: ServiceSpec) -> str:
    """Return the path of the first field that differs between two specs, or "".

    Fields of the class ACCESS_OPERATING, such as the replica count, are ignored.
    """
    ours, theirs = dict(_values(spec, "")), dict(_values(other, ""))
    for path in (*ours, *theirs):
        if ours.get(path) != theirs.get(path):
            return path
    if (_has_unknown_fields(spec) or _has_unknown_fields(other)) and _what_runs(spec) != _what_runs(other):
        return "a field that this manager's release does not know"
    return ""


def _parts(value: Any) -> list[Message]:
    return [value] if isinstance(value, Message) else list(value)


def _admin_fields(message: Message) -> Iterator[str]:
    for field, value in message.ListFields():
        if reason := admin_reason(field):
            yield reason
        elif has_classified_parts(field):
            for part in _parts(value):
                yield from _admin_fields(part)


def _values(message: Message, prefix: str) -> Iterator[tuple[str, object]]:
    """Yield the path and value of each set field that is not ACCESS_OPERATING.

    Empty messages are skipped, because clients differ in whether they send them.
    """
    for field, value in message.ListFields():
        if access_of(field) == ACCESS_OPERATING:
            continue
        if not has_classified_parts(field):
            yield prefix + field.name, value
        elif field.name == "follow_image":
            # The presence of this message matters even when it is empty.
            yield prefix + field.name, True
        elif isinstance(value, Message):
            yield from _values(value, f"{prefix}{field.name}.")
        else:
            for index, part in enumerate(value):
                # An empty list element is significant: an empty route matches all hosts.
                yield f"{prefix}{field.name}[{index}]", True
                yield from _values(part, f"{prefix}{field.name}[{index}].")


def _has_unknown_fields(message: Message) -> bool:
    known = type(message)()
    known.CopyFrom(message)
    known.DiscardUnknownFields()
    return known.ByteSize() != message.ByteSize()


def _what_runs(spec: ServiceSpec) -> ServiceSpec:
    def clear(message: Message) -> None:
        for field, value in message.ListFields():
            if access_of(field) == ACCESS_OPERATING:
                message.ClearField(field.name)
            elif has_classified_parts(field):
                for part in _parts(value):
                    clear(part)

    copy = ServiceSpec()
    copy.CopyFrom(spec)
    clear(copy)
    return copy
