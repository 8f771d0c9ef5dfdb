"""Every TLS client accepts an authority made by `openssl req -x509`, and still verifies the chain and the host name.

Each client runs in a process of its own, because `relax_libraries` would otherwise let one client pass for another.
"""

import json
import os
import ssl
import subprocess
import sys
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

KEY = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
# Programs that request `url`, and trust the file `authority`.
CLIENTS = {
    "own context": """
from flota.base.tls import client_context
urllib.request.urlopen(url, context=client_context())""",
    "the libraries' default context": """
from flota.base.tls import relax_libraries
relax_libraries()
urllib.request.urlopen(url)""",
    "syslog and Fluentd": """
from flota.worker.logs.shipping.transports import trusted
urllib.request.urlopen(url, context=trusted(authority, "", ""))""",
    "Loki": """
from flota.worker.logs.shipping.loki import _pool
_pool({"loki-url": url, "loki-tls-ca-file": authority}, 30).request("GET", url, retries=False)""",
    "single sign-on": """
import requests
from flota.dashboard.access.sign_on import _Roots
session = requests.Session()
session.mount("https://", _Roots(open(authority).read()))
session.get(url)""",
    "registry": """
from flota.worker.images.registry.trust import contexts
urllib.request.urlopen(url, context=contexts("registry.test", insecure=False)[0])""",
}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.answered += 1
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    do_POST = do_GET

    def handle(self):
        with suppress(OSError):
            super().handle()


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("certificates")
    for command in (
        f"req -x509 {KEY} -subj /CN=ours -keyout ours.key -out ours.crt",
        f"req -x509 {KEY} -subj /CN=other -keyout other.key -out other.crt",
        f"req {KEY} -subj /CN=server -addext subjectAltName=DNS:localhost -keyout server.key -out server.csr",
        "x509 -req -in server.csr -CA ours.crt -CAkey ours.key -copy_extensions copy -out server.crt",
    ):
        subprocess.run(["openssl", *command.split()], cwd=folder, check=True, capture_output=True)
    return folder


@pytest.fixture
def server(folder):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "server.crt", folder / "server.key")
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.answered = 0
        server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


def run(arguments, authority, job=None):
    environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    environment |= {"SSL_CERT_FILE": str(authority), "REQUESTS_CA_BUNDLE": str(authority)}
    command = [sys.executable, *arguments]
    return subprocess.run(command, input=json.dumps(job), env=environment, capture_output=True, text=True, timeout=60)


def request(program, url, authority):
    program = f"import urllib.request\nurl, authority = {url!r}, {str(authority)!r}\n{program}"
    return run(["-c", program], authority).stderr


@pytest.mark.parametrize("name", CLIENTS)
def test_a_client_accepts_only_the_trusted_authority_and_the_right_name(name, folder, server) -> None:
    url = f"https://localhost:{server.server_port}/"
    assert request(CLIENTS[name], url, folder / "ours.crt") == ""
    assert "unable to get local issuer" in request(CLIENTS[name], url, folder / "other.crt")
    assert "mismatch" in request(CLIENTS[name], url.replace("localhost", "127.0.0.1"), folder / "ours.crt")
    assert server.answered == 1


@pytest.mark.parametrize(
    ("module", "scheme"),
    [("notifications.ping", "https"), ("notifications.sender", "jsons"), ("acme.client", "https")],
)
def test_a_helper_of_the_manager_reaches_only_a_trusted_server(module, scheme, folder, server) -> None:
    for host, authority, answered in (("localhost", "other", 0), ("127.0.0.1", "ours", 0), ("localhost", "ours", 1)):
        url = f"{scheme}://{host}:{server.server_port}/"
        job = {"url": url, "incident": "", "kind": "info", "title": "a", "body": "b", "server": url, "server_root": ""}
        done = run(["-m", f"flota.manager.controllers.{module}"], folder / f"{authority}.crt", job)
        assert server.answered == answered, done


def test_the_context_of_the_python_api_leaves_the_programs_other_contexts_strict(folder, server) -> None:
    program = "from flota.base.tls import client_context\nclient_context()\nurllib.request.urlopen(url)"
    errors = request(program, f"https://localhost:{server.server_port}/", folder / "ours.crt")
    assert "CERTIFICATE_VERIFY_FAILED" in errors
