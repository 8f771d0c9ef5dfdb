"""The ACME client reports an unreachable or failing server in one line."""

import http.server
import json
import socket
import subprocess
import sys
import threading

import pytest


def asked(server: str) -> str:
    """Run the client against `server` and return its error message."""
    order = {"server": server, "server_root": "", "email": "", "account_key": "", "hosts": ["a.example.com"]}
    command = [sys.executable, "-P", "-m", "flota.manager.controllers.acme.client"]
    said = subprocess.run(
        command, input=json.dumps(order) + "\n", capture_output=True, text=True, timeout=60, check=True
    )
    return str(json.loads(said.stdout.splitlines()[-1])["error"])


class Busy(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(503)
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None: ...


def test_a_refused_connection_is_reported() -> None:
    with socket.socket() as unreachable:
        unreachable.bind(("127.0.0.1", 0))
        error = asked(f"https://127.0.0.1:{unreachable.getsockname()[1]}/directory")
    assert error == "the ACME server cannot be reached: Connection refused"


def test_an_unresolvable_server_name_is_reported() -> None:
    assert asked("https://acme.invalid/directory").startswith("the ACME server cannot be reached: ")


@pytest.mark.parametrize("path", ["directory", ""])
def test_an_http_error_status_is_reported(path: str) -> None:
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Busy) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        error = asked(f"http://127.0.0.1:{server.server_port}/{path}")
        server.shutdown()
    assert error == "the server does not answer as one that speaks ACME: status 503"
