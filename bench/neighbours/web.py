"""The web server of bench.neighbours. Each request commits one update in PostgreSQL.

It runs in a container without packages, so it speaks PostgreSQL's simple query protocol itself.
"""

import queue
import random
import socket
import struct
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

_CONNECTIONS = 4


class Database:
    """One connection. Methods raise OSError."""

    def __init__(self) -> None:
        self._socket = socket.create_connection(("db", 5432), timeout=10)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._answers = self._socket.makefile("rb")
        self._exchange(b"", struct.pack("!HH", 3, 0) + b"user\0postgres\0\0")

    def execute(self, statement: str) -> None:
        self._exchange(b"Q", statement.encode() + b"\0")

    def _exchange(self, kind: bytes, body: bytes) -> None:
        self._socket.sendall(kind + struct.pack("!I", len(body) + 4) + body)
        while len(head := self._answers.read(5)) == 5:
            kind, length = struct.unpack("!cI", head)
            body = self._answers.read(length - 4)
            if kind == b"E":
                raise OSError(body.replace(b"\0", b" ").decode())
            if kind == b"Z":
                return
        raise OSError("the database has closed the connection")


# None stands for a connection that is not open.
_pool: queue.Queue[Database | None] = queue.Queue()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    # Sets TCP_NODELAY. Otherwise the body waits 40 ms for the acknowledgement of the headers.
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        database = _pool.get()
        try:
            database = database or Database()
            database.execute(f"update accounts set balance = balance + 1 where id = {random.randrange(100)}")
            status, body = 200, b"done\n"
        except OSError as error:
            database, status, body = None, 500, f"{error}\n".encode()
        finally:
            _pool.put(database)
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


class Server(ThreadingHTTPServer):
    request_queue_size = 1024


if __name__ == "__main__":
    for _ in range(_CONNECTIONS):
        _pool.put(None)
    Server(("", 8080), Handler).serve_forever()
