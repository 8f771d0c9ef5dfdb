"""A loopback registry that imitates quirks of real registries and caches, which the reference registry lacks."""

import base64
import json
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tests.unit.worker.images.making import INDEX, MadeImage, sha256

LOGIN = "Basic " + base64.b64encode(b"user:secret").decode()
AUTH = base64.urlsafe_b64encode(json.dumps({"username": "user", "password": "secret"}).encode()).decode()


class Request(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    @property
    def shown(self) -> str:
        return self.headers.get("Authorization", "")

    def reply(self, status: int, body: bytes = b"", **headers: object) -> bool:
        self.send_response(status)
        for name, value in ({"Content_Length": len(body)} | headers).items():
            self.send_header(name.replace("_", "-"), str(value))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)
        return True

    def refuse(self, status: int, code: str, message: str, **headers: object) -> bool:
        return self.reply(status, json.dumps({"errors": [{"code": code, "message": message}]}).encode(), **headers)

    def log_message(self, format: str, *args: object) -> None:
        """Suppress the request log."""


class OddRegistry:
    """All repositories share the same tags. The hook `before` may answer a request itself by returning true."""

    def __init__(self) -> None:
        self.address = ""
        self.before: Callable[[Request], object] = lambda _: False
        # Method, path and Authorization of each request.
        self.requests: list[tuple[str, str, str]] = []
        self._blobs: dict[str, bytes] = {}

    def put(self, image: MadeImage, tag: str = "1") -> None:
        self._blobs |= {sha256(blob): blob for blob in image.blobs()} | {tag: image.manifest}

    def put_index(self, entries: list[dict], tag: str = "") -> dict:
        """Store an index and return its descriptor."""
        data = json.dumps({"schemaVersion": 2, "mediaType": INDEX, "manifests": entries}).encode()
        self._blobs |= {sha256(data): data, tag: data} if tag else {sha256(data): data}
        return {"mediaType": INDEX, "digest": sha256(data), "size": len(data)}

    def count(self, method: str, part: str) -> int:
        return sum(one == method and part in path for one, path, _ in self.requests)

    def answer(self, request: Request) -> None:
        self.requests.append((request.command, request.path, request.shown))
        if self.before(request):
            return
        data = self._blobs.get(request.path.partition("?")[0].rpartition("/")[2])
        if data is not None:
            request.reply(200, data, Docker_Content_Digest=sha256(data))
        else:
            request.reply(200 if request.path.endswith("/v2/") else 404)


@contextmanager
def odd_registry(tls: ssl.SSLContext | None = None) -> Iterator[OddRegistry]:
    made = OddRegistry()

    class Handler(Request):
        def do_GET(self) -> None:
            with suppress(OSError):
                made.answer(self)

        do_HEAD = do_GET

        def handle(self) -> None:
            # Clients try TLS first. Drop a ClientHello, because the HTTP parser could wait forever for a line break.
            with suppress(OSError):
                if tls is not None or self.rfile.peek(1)[:1] != b"\x16":
                    super().handle()

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    if tls is not None:
        server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    made.address = f"127.0.0.1:{server.server_address[1]}"
    thread = threading.Thread(target=server.serve_forever, args=(0.01,))
    thread.start()
    try:
        yield made
    finally:
        server.shutdown()
        thread.join()
        server.server_close()
