"""syslog in RFC 5424, RFC 3164 or the local format, as Docker's driver writes them.

Over streams, a message ends with a newline. With RFC 5424 over TLS, it is prefixed with its length (RFC 5425).
"""

import os
import ssl
import time
from collections.abc import Sequence
from datetime import UTC, datetime

from flota.specs.logs import log_drivers
from flota.worker.logs.shipping.log_config import Order
from flota.worker.logs.shipping.reading import Line
from flota.worker.logs.shipping.transports import trusted, wire_to

_ERROR, _INFORMATION = 3, 6
_SECOND = 1_000_000_000
# RFC 5424, section 6.
_MAX_MSGID = 32


class Syslog:
    """A syslog client. `order` is the log configuration of any container that uses this collector."""

    def __init__(self, order: Order) -> None:
        options = order.options
        self._address = log_drivers.syslog_address(options)
        self._options = options
        self._facility = log_drivers.facility(options) << 3
        self._format = options.get("syslog-format", "")
        self._counts = self._address.scheme == "tcp+tls" and self._format.startswith("rfc5424")
        self._wire = wire_to(self._address, self._context())

    async def take(self, parts: Sequence[tuple[Order, Sequence[Line]]]) -> None:
        """Raises OSError, TimeoutError, Skipped."""
        await self._wire.put([self._message(order, line) for order, lines in parts for line in lines])

    def close(self) -> None:
        """Close the connection. The next `take` reconnects."""
        self._wire.close()

    def _message(self, order: Order, line: Line) -> bytes:
        priority = self._facility | (_ERROR if line.error else _INFORMATION)
        message = f"<{priority}>{self._head(order, line)}".encode() + line.text + b"\n"
        return b"%d %s" % (len(message), message) if self._counts else message

    def _head(self, order: Order, line: Line) -> str:
        if self._format.startswith("rfc5424"):
            moment = datetime.fromtimestamp(line.time // _SECOND, UTC)
            fraction = f".{line.time % _SECOND // 1000:06}" if self._format == "rfc5424micro" else ""
            # APP-NAME keeps the whole tag, because collectors filter by it.
            origin = f"{order.host} {order.tag} {os.getpid()} {order.tag[:_MAX_MSGID]}"
            return f"1 {moment:%Y-%m-%dT%H:%M:%S}{fraction}Z {origin} - "
        local = time.localtime(line.time // _SECOND)
        stamp = f"{time.strftime('%b', local)} {local.tm_mday:2} {time.strftime('%H:%M:%S', local)}"
        host = f"{order.host} " if self._format == "rfc3164" else ""
        return f"{stamp} {host}{order.tag}[{os.getpid()}]: "

    def _context(self) -> ssl.SSLContext | None:
        if self._address.scheme != "tcp+tls":
            return None
        names = ("syslog-tls-ca-cert", "syslog-tls-cert", "syslog-tls-key")
        authority, certificate, key = (self._options.get(name, "") for name in names)
        return trusted(authority, certificate, key, anybody="syslog-tls-skip-verify" in self._options)
