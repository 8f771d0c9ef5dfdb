"""Graylog's GELF 1.1: one JSON object per line, compressed and chunked over UDP, or null-terminated over TCP.

https://go2docs.graylog.org/current/getting_in_log_data/gelf.html
"""

import gzip
import json
import os
import zlib
from collections.abc import Iterator, Sequence

from flota.specs.logs import log_drivers
from flota.worker.logs.shipping.log_config import Order
from flota.worker.logs.shipping.reading import Line
from flota.worker.logs.shipping.transports import wire_to

_ERROR, _INFORMATION = 3, 6
_MILLION = 1_000_000
# The maximum datagram size in bytes.
_DATAGRAM = 1420
# The magic number and size of a chunk's header.
_MAGIC = b"\x1e\x0f"
_HEAD = 12
# Collectors accept at most this many chunks per message.
_MAX_CHUNKS = 128


class Gelf:
    """A GELF client. `order` is the log configuration of any container that uses this collector."""

    def __init__(self, order: Order) -> None:
        address = log_drivers.gelf_address(order.options)
        self._over_tcp = address.scheme == "tcp"
        self._kind = order.options.get("gelf-compression-type", "gzip")
        self._level = int(order.options.get("gelf-compression-level", "1"))
        self._wire = wire_to(address)
        # The encoded form of the current batch. A retry must resend identical chunks.
        self._made: list[bytes] = []
        self._made_of: object = None

    async def take(self, parts: Sequence[tuple[Order, Sequence[Line]]]) -> None:
        """Raises OSError, TimeoutError."""
        if self._made_of is not parts:
            self._made = [piece for order, lines in parts for line in lines for piece in self._pieces(order, line)]
            self._made_of = parts
        await self._wire.put(self._made)
        self._made, self._made_of = [], None

    def close(self) -> None:
        """Close the connection. The next `take` reconnects."""
        self._wire.close()

    def _pieces(self, order: Order, line: Line) -> Iterator[bytes]:
        # Skip empty lines as Docker does, because GELF requires a non-empty message.
        if not line.text:
            return
        message = json.dumps(_fields(order, line), ensure_ascii=False, separators=(",", ":")).encode()
        if self._over_tcp:
            yield message + b"\0"
            return
        if self._kind != "none":
            message = (gzip if self._kind == "gzip" else zlib).compress(message, self._level)
        if len(message) <= _DATAGRAM:
            yield message
            return
        size = _DATAGRAM - _HEAD
        chunks = [message[at : at + size] for at in range(0, len(message), size)][:_MAX_CHUNKS]
        name = os.urandom(8)
        for number, chunk in enumerate(chunks):
            yield _MAGIC + name + bytes((number, len(chunks))) + chunk


def _fields(order: Order, line: Line) -> dict[str, object]:
    """Return the fields that GELF requires, plus the ones that Docker's driver adds."""
    return {
        "version": "1.1",
        "host": order.host,
        "short_message": line.text.decode(errors="replace"),
        "timestamp": line.time // _MILLION / 1000,
        "level": _ERROR if line.error else _INFORMATION,
        "_container_id": order.container_id,
        "_container_name": order.container_name,
        "_image_id": order.image_id,
        "_image_name": order.image_name,
        "_command": order.command,
        "_tag": order.tag,
        "_created": order.created,
    } | {name if name.startswith("_") else f"_{name}": value for name, value in order.extra.items()}
