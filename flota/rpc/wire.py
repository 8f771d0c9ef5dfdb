"""Reads single fields of a message without importing protobuf (https://protobuf.dev/programming-guides/encoding)."""


def values_of(message: bytes, number: int) -> list[bytes]:
    """Return all values of a string, bytes or message field."""
    values, at = [], 0
    while at < len(message):
        tag, at = _varint(message, at)
        wire_type = tag & 7
        if wire_type == 0:
            _, at = _varint(message, at)
        elif wire_type == 2:
            length, at = _varint(message, at)
            if tag >> 3 == number:
                values.append(message[at : at + length])
            at += length
        else:
            at += 8 if wire_type == 1 else 4
    return values


def _varint(message: bytes, at: int) -> tuple[int, int]:
    value = shift = 0
    while message[at] & 0x80:
        value |= (message[at] & 0x7F) << shift
        at, shift = at + 1, shift + 7
    return value | message[at] << shift, at + 1
