"""A git server on loopback."""

import base64
import os
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest


@pytest.fixture
def git_url(tmp_path: Path, monkeypatch):
    """The URL of the repository in `tmp_path / "shop"`. The server requires the login ci:token."""

    class Backend(BaseHTTPRequestHandler):
        def do_GET(self):
            if self.headers.get("Authorization") != "Basic " + base64.b64encode(b"ci:token").decode():
                return self.send_error(403)
            path, _, query = self.path.partition("?")
            given = {"GIT_PROJECT_ROOT": str(tmp_path), "GIT_HTTP_EXPORT_ALL": "1", "PATH_INFO": path}
            given |= {"QUERY_STRING": query, "REQUEST_METHOD": self.command, "PATH": os.environ["PATH"]}
            given |= {"CONTENT_TYPE": self.headers.get("Content-Type", "")}
            given |= {"GIT_PROTOCOL": self.headers.get("Git-Protocol", "")}
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            answer = subprocess.run(["git", "http-backend"], env=given, input=body, capture_output=True).stdout
            return self.wfile.write(b"HTTP/1.0 200 OK\r\n" + answer)

        do_POST = do_GET

    for name in ("HOME", "DOCKER_CONFIG", "no_proxy"):
        monkeypatch.setenv(name, "*")
    with ThreadingHTTPServer(("127.0.0.1", 0), Backend) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield f"http://127.0.0.1:{server.server_port}/shop"
        server.shutdown()
