"""A client that sends single HTTP/2 frames (RFC 9113), for requests that curl cannot make at a chosen moment."""

import socket
import ssl
import struct
from collections.abc import Iterator
from contextlib import contextmanager

from tests.cluster.reverse_proxy.loopback import SERVER_NAME, Visitor

DATA, HEADERS, RST_STREAM, SETTINGS, _WINDOW_UPDATE = 0, 1, 3, 4, 8
END_STREAM, _END_HEADERS = 1, 4
INITIAL_WINDOW_SIZE = 4
_CANCEL = 8
# The statuses in HPACK's static table, by their encoded byte (RFC 7541, appendix A).
_STATUSES = dict(zip(range(0x88, 0x8F), (200, 204, 206, 304, 400, 404, 500), strict=True))


def _literal(text: str) -> bytes:
    """Encode a string of up to 126 bytes (RFC 7541, 5.2)."""
    return bytes([len(text.encode())]) + text.encode()


class Connection:
    """One connection. `stream` is the id of its latest request, and `settings` are the server's."""

    def __init__(self, tls: ssl.SSLSocket) -> None:
        self._socket = tls
        self.stream = 0
        tls.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        self.send(SETTINGS)
        self.settings = dict(struct.iter_unpack("!HI", self._frame()[3]))

    def send(self, kind: int, payload: bytes = b"", flags: int = 0) -> None:
        self._socket.sendall(len(payload).to_bytes(3) + struct.pack("!BBI", kind, flags, self.stream) + payload)

    def begin(self, method: str, url: str, flags: int = END_STREAM, **headers: str) -> None:
        """Send a request's headers. `url` has no scheme."""
        host, _, path = url.partition("/")
        fields = {":method": method, ":scheme": "https", ":authority": host, ":path": f"/{path}"}
        fields |= {name.replace("_", "-"): value for name, value in headers.items()}
        self.stream += 2 if self.stream else 1
        block = b"".join(b"\0" + _literal(name) + _literal(value) for name, value in fields.items())
        self.send(HEADERS, block, flags | _END_HEADERS)

    def cancel(self) -> None:
        """Reset the stream of the latest request."""
        self.send(RST_STREAM, _CANCEL.to_bytes(4))

    @contextmanager
    def in_one_packet(self) -> Iterator[None]:
        """Make the frames that the block sends arrive together."""
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)
        yield
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 0)

    def status(self) -> int:
        """Wait for the status of the latest request. Return 0 if its stream is reset instead."""
        while True:
            kind, _, stream, payload = self._frame()
            if stream == self.stream and kind == RST_STREAM:
                return 0
            if stream == self.stream and kind == HEADERS:
                return _STATUSES.get(payload[0]) or int(payload[2:5])

    def body(self) -> tuple[bytes, bool]:
        """Read the latest response to its end. Return its body, and whether it has ended without an error."""
        received = b""
        while True:
            kind, flags, stream, payload = self._frame()
            if stream == self.stream and kind == DATA:
                received += payload
                self._widen_windows(len(payload))
            # After the body, only trailers may come, and they end the stream (RFC 9113, 8.1).
            if stream == self.stream and kind == HEADERS and received and not flags & END_STREAM:
                return received, False
            if stream == self.stream and (kind == RST_STREAM or (kind in (DATA, HEADERS) and flags & END_STREAM)):
                return received, kind != RST_STREAM

    def _widen_windows(self, size: int) -> None:
        for stream in (0, self.stream) if size else ():
            self._socket.sendall((4).to_bytes(3) + struct.pack("!BBII", _WINDOW_UPDATE, 0, stream, size))

    def _frame(self) -> tuple[int, int, int, bytes]:
        """Read a frame's kind, flags, stream and payload."""
        head = self._read(9)
        return head[3], head[4], int.from_bytes(head[5:]), self._read(int.from_bytes(head[:3]))

    def _read(self, size: int) -> bytes:
        data = b""
        while len(data) < size:
            part = self._socket.recv(size - len(data))
            assert part, "the connection was closed"
            data += part
        return data


@contextmanager
def connected(visitor: Visitor) -> Iterator[Connection]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    plain = socket.create_connection(("127.0.0.1", visitor.ports[True]), 20)
    plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    with context.wrap_socket(plain, server_hostname=SERVER_NAME) as tls:
        yield Connection(tls)
