"""A mock of the calls for zones and DNS records in version 4 of Cloudflare's API. BIND serves its records.

The library has no setting for the API's address, so the mock is a proxy on loopback that answers all requests itself.
"""

import json
import ssl
import threading
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

from tests.certificates import certificate_for
from tests.cluster.reverse_proxy.bind import Bind

TOKEN = "right-token-of-the-tests"
_ZONE = {"id": "023e105f4ecef8ad9ca31a8372d0c353", "name": "example.com"}
_RECORDS = f"/client/v4/zones/{_ZONE['id']}/dns_records"


class Cloudflare(ThreadingHTTPServer):
    """`hosts` are those that clients have asked the proxy for. Unless `is_serving`, records do not reach BIND."""

    def __init__(self, names: Bind, pem: Path) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.names, self.pem, self.records, self.hosts, self.is_serving = names, pem, {}, set(), True
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.tls.load_cert_chain(pem)

    def credentials(self, token: str = TOKEN) -> bytes:
        proxy = f"http://127.0.0.1:{self.server_port}"
        lines = f"LEXICON_CLOUDFLARE_AUTH_TOKEN={token} # of the zone\nREQUESTS_CA_BUNDLE={self.pem}\n"
        return f"{lines}https_proxy={proxy}\nhttp_proxy={proxy}\nno_proxy=127.0.0.1\n".encode()

    def result(self, method: str, path: str, query: dict[str, str], body: dict) -> object:
        if (method, path) == ("GET", "/client/v4/zones"):
            return [_ZONE]
        if (method, path) == ("GET", _RECORDS):
            filters = query.keys() & {"type", "name", "content"}
            return [one for one in self.records.values() if all(one[key] == query[key] for key in filters)]
        if (method, path) == ("POST", _RECORDS):
            record = body | {"id": uuid.uuid4().hex}
            if self.is_serving:
                self.names.change("add", record["name"], record["ttl"], record["type"], record["content"])
            self.records[record["id"]] = record
            return record
        assert method == "DELETE"
        record = self.records.pop(path.removeprefix(f"{_RECORDS}/"))
        self.names.change("delete", record["name"], record["type"], record["content"])
        return {"id": record["id"]}


class _Handler(BaseHTTPRequestHandler):
    def do_CONNECT(self) -> None:
        self.server.hosts.add(self.path)
        self.send_response(200)
        self.end_headers()
        with self.server.tls.wrap_socket(self.connection, server_side=True) as secure:
            _Handler(secure, self.client_address, self.server)

    def do_GET(self) -> None:
        url, given = urlsplit(self.path), self.headers["Authorization"]
        body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}")
        if given == f"Bearer {TOKEN}":
            result = self.server.result(self.command, url.path, dict(parse_qsl(url.query)), body)
            answer = {"success": True, "errors": [], "result": result, "result_info": {"page": 1, "total_pages": 1}}
        else:
            # Unlike Cloudflare, this quotes the token, as some providers do.
            answer = {"success": False, "errors": [{"code": 9109, "message": f"Invalid access token: {given}"}]}
        self.send_response(200 if answer["success"] else 403)
        self.send_header("Content-Length", str(len(content := json.dumps(answer).encode())))
        self.end_headers()
        self.wfile.write(content)

    do_POST = do_DELETE = do_GET

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def cloudflare(folder: Path, names: Bind) -> Iterator[Cloudflare]:
    (pem := folder / "cloudflare.pem").write_bytes(certificate_for("api.cloudflare.com"))
    with Cloudflare(names, pem) as server:
        (thread := threading.Thread(target=server.serve_forever, args=(0.05,))).start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
