"""A proxy in front of a registry that can stall, truncate or redirect selected requests."""

import threading
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler

from tests.cluster.images.authority import serving


@dataclass
class Sent:
    """A blob request, and the number of bytes sent in response."""

    path: str
    range: str
    authorization: str
    status: int
    bytes: int = 0


class Proxy:
    """Listens on `address`. Records all request paths in `paths`, and blob requests in `sent`."""

    def __init__(self, registry: str) -> None:
        self.address = ""
        self.paths: list[str] = []
        self.sent: list[Sent] = []
        self.registry = registry
        # Requests whose path ends with one of these suffixes block until `give_up` is set, and then fail.
        self.held: set[str] = set()
        self.give_up = threading.Event()
        # Each blob request consumes one entry, and its connection is closed after that many bytes.
        self.cuts: list[int] = []
        # Hooks that run before each blob request, and after a blob is truncated.
        self.before: Callable[[BaseHTTPRequestHandler], None] = lambda _: None
        self.at_cut: Callable[[], None] = lambda: None
        self.knows_ranges = True
        # If set, blob requests are redirected to this address.
        self.elsewhere = ""

    def answer(self, request: BaseHTTPRequestHandler) -> None:
        self.paths.append(request.path)
        if any(request.path.endswith(end) for end in self.held):
            self.give_up.wait(60)
            request.send_error(500)
            return
        is_blob = "/blobs/" in request.path
        if is_blob:
            self.before(request)
        names = ("Accept", "Authorization", "Range") if self.knows_ranges else ("Accept", "Authorization")
        headers = {key: request.headers[key] for key in names if key in request.headers}
        asked = urllib.request.Request(f"http://{self.registry}{request.path}", headers=headers, method=request.command)
        try:
            answer = urllib.request.urlopen(asked, timeout=30)
        except urllib.error.HTTPError as error:
            answer = error
        with answer:
            body = answer.read()
            if is_blob and answer.status < 300 and self.elsewhere:
                request.send_response(307)
                request.send_header("Location", f"http://{self.elsewhere}{request.path}?signed=a%2fb|c")
                request.send_header("Content-Length", "0")
                request.end_headers()
                return
            request.send_response(answer.status)
            for key in (
                "Content-Type",
                "Docker-Content-Digest",
                "Content-Length",
                "Content-Range",
                "Www-Authenticate",
            ):
                if key in answer.headers:
                    request.send_header(key, answer.headers[key])
            request.end_headers()
            if is_blob and answer.status < 300:
                self._blob(request, answer.status, body)
            else:
                request.wfile.write(body)

    def _blob(self, request: BaseHTTPRequestHandler, status: int, body: bytes) -> None:
        one = Sent(
            request.path.partition("?")[0],
            request.headers.get("Range", ""),
            request.headers.get("Authorization", ""),
            status,
        )
        self.sent.append(one)
        # Image configurations are blobs too. Truncate only large blobs, which are layers.
        cut = self.cuts.pop(0) if self.cuts and len(body) > 100_000 else len(body)
        with suppress(OSError):
            request.wfile.write(body[:cut])
            request.wfile.flush()
            one.bytes = cut
        if cut < len(body):
            self.at_cut()


@contextmanager
def proxy(registry: str, host: str = "127.0.0.1") -> Iterator[Proxy]:
    """Run a Proxy in front of a registry."""
    made = Proxy(registry)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            made.answer(self)

        do_HEAD = do_GET

        def log_message(self, format: str, *args: object) -> None:
            """Suppress request logging."""

    with serving(Handler, host) as made.address:
        try:
            yield made
        finally:
            made.give_up.set()
