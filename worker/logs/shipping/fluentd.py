"""Fluentd's forward protocol (https://github.com/fluent/fluentd/wiki/Forward-Protocol-Specification-v1), mode Forward.

With fluentd-request-ack the collector acknowledges each batch of lines; without it, TCP does.
"""

import asyncio
import base64
import hashlib
import os
import struct
from collections.abc import Sequence

import msgpack

from flota.specs.logs import log_drivers
from flota.worker.logs.shipping.log_config import Order
from flota.worker.logs.shipping.reading import Line
from flota.worker.logs.shipping.transports import Stream, trusted

_SECOND = 1_000_000_000
_ANSWER_LIMIT = 30.0
_ANSWER = 4096


class Fluentd:
    """A Fluentd client. `order` is the log configuration of any container that uses this collector."""

    def __init__(self, order: Order) -> None:
        address = log_drivers.fluentd_address(order.options)
        self._wire = Stream(address, trusted("", "", "") if address.scheme == "tls" else None)
        self._acknowledges = _is_enabled(order, "fluentd-request-ack")
        self._precise = _is_enabled(order, "fluentd-sub-second-precision")
        # The last batch, and how many of its parts the collector has acknowledged.
        self._asked: object = None
        self._taken = 0

    async def take(self, parts: Sequence[tuple[Order, Sequence[Line]]]) -> None:
        """Raises OSError, TimeoutError."""
        if not self._acknowledges:
            await self._wire.put([_packed([order.tag, self._events(order, lines)]) for order, lines in parts])
            return
        if self._asked is not parts:
            self._asked, self._taken = parts, 0
        for order, lines in parts[self._taken :]:
            chunk = base64.b64encode(os.urandom(16)).decode()
            await self._wire.put([_packed([order.tag, self._events(order, lines), {"chunk": chunk}])])
            reader = await self._wire.reader()
            async with asyncio.timeout(_ANSWER_LIMIT):
                await _until(reader, chunk.encode())
            self._taken += 1

    def close(self) -> None:
        """Close the connection. The next `take` reconnects."""
        self._wire.close()

    def _events(self, order: Order, lines: Sequence[Line]) -> list[object]:
        about = {"container_id": order.container_id, "container_name": f"/{order.container_name}"}
        return [
            [
                _event_time(line.time) if self._precise else line.time // _SECOND,
                about
                | {"source": "stderr" if line.error else "stdout", "log": line.text}
                | order.extra
                | _partial_fields(order, line),
            ]
            for line in lines
        ]


def _partial_fields(order: Order, line: Line) -> dict[str, str]:
    """Return the fields of Docker's driver by which a collector joins the pieces of a long line."""
    if line.piece is None:
        return {}
    return {
        "partial_message": "true",
        "partial_id": hashlib.sha256(f"{order.container_id} {line.piece.first_time}".encode()).hexdigest(),
        "partial_ordinal": str(line.piece.ordinal),
        "partial_last": "true" if line.piece.is_last else "false",
    }


async def _until(reader: asyncio.StreamReader, chunk: bytes) -> None:
    """Wait for the response {"ack": chunk}. The chunk ID is random, so a substring search suffices."""
    answer = b""
    while chunk not in answer:
        more = await reader.read(_ANSWER)
        answer += more
        if not more or len(answer) > _ANSWER:
            raise ConnectionResetError("the collector did not acknowledge the lines")


def _is_enabled(order: Order, option: str) -> bool:
    return log_drivers.switch(option, order.options.get(option, ""))


def _event_time(nanoseconds: int) -> object:
    """Return the protocol's extension type EventTime."""
    return msgpack.ExtType(0, struct.pack(">II", *divmod(nanoseconds, _SECOND)))


def _packed(message: object) -> bytes:
    # Lines are sent as strings, even with invalid UTF-8, as Docker's driver does.
    data: bytes = msgpack.packb(message, use_bin_type=False)
    return data
