"""Preserves objects of kinds that only newer releases know, so that those releases find them unchanged.

Every kind begins with the same fields (ObjectHead): the id and the version. They are enough to apply the writes of
newer managers, and to include the objects in snapshots and backups. An unknown kind's word is "#" and its field number.
"""

from google.protobuf.unknown_fields import UnknownFieldSet

from flota.v1.store_pb2 import Object, ObjectHead

_BYTES = 2


def opened(envelope: Object) -> tuple[str, ObjectHead]:
    """Return the kind name and header of an object of unknown kind. Raises ValueError for an empty envelope."""
    for field in UnknownFieldSet(envelope):  # type: ignore[attr-defined]  # the stubs do not know
        if field.wire_type == _BYTES:
            return f"#{field.field_number}", ObjectHead.FromString(field.data)
    raise ValueError("an envelope without an object")


def closed(word: str, obj: ObjectHead) -> Object:
    """Wrap an object of an unknown kind in its envelope. The inverse of `opened`."""
    data = obj.SerializeToString()
    return Object.FromString(_varint(int(word[1:]) << 3 | _BYTES) + _varint(len(data)) + data)


def _varint(number: int) -> bytes:
    written = bytearray()
    while number > 0x7F:
        written.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes([*written, number])
