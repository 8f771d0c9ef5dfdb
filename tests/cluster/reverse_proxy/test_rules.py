"""Route options as enforced by a real HAProxy on loopback."""

import asyncio
import base64
import concurrent.futures
import http.client
import http.server
import json
import os
import re
import signal
import socket
import subprocess
import threading
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import ClassVar

import pytest

from flota.reverse_proxy import admin
from flota.reverse_proxy.configuration import configuration
from flota.reverse_proxy.haproxy import start_checker
from flota.reverse_proxy.model import State, Target
from flota.specs.rules.routes import check_route
from flota.specs.syntax.routes import parse_route
from tests.cluster.reverse_proxy.loopback import free_port
from tests.cluster.waiting import wait_until
from tests.needs import HAPROXIES

pytestmark = pytest.mark.parametrize("haproxy", [HAPROXIES[0], HAPROXIES[-1]], indirect=True)
# The password is `secret`: openssl passwd -apr1, and -5.
APR1 = "$apr1$ljxVEkOR$RrWmzdJXXES7EAJhSM77F."
SHA256 = "$5$saltsalt$0IyaXrmV7.sGNS6tirgqHLqX/G.FBvgkYA.lpPdS5sA"
# (path, headers, body) → the status, and the request as the backend received it.
type Ask = Callable[..., tuple[int, dict[str, str]]]


class Program(http.server.BaseHTTPRequestHandler):
    """Echoes each request as JSON."""

    protocol_version = "HTTP/1.1"
    # The requests whose connection was closed without a response. Each is dropped only once.
    dropped: ClassVar[set[str]] = set()

    def handle(self) -> None:
        # The reverse proxy resets idle connections when it exits.
        with suppress(ConnectionResetError):
            super().handle()

    def do_GET(self) -> None:
        if "/dropped" in self.path and self.requestline not in self.dropped:
            self.dropped.add(self.requestline)
            self.close_connection = True
            return
        if self.path.endswith("/stuck"):
            # Block until the reverse proxy closes the connection.
            self.rfile.read(1)
            return
        body = json.dumps({"path": self.path} | {name.lower(): value for name, value in self.headers.items()}).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.do_GET()

    def log_message(self, format: str, *args: object) -> None: ...


@pytest.fixture
def door(tmp_path: Path, haproxy: object) -> Iterator[Callable[..., Ask]]:
    """A function that starts HAProxy with the given routes to a backend, and returns a request function."""
    program = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Program)
    threading.Thread(target=program.serve_forever, daemon=True).start()
    started: list[subprocess.Popen[bytes]] = []

    def opened(*texts: str, page: bytes = b"") -> Ask:
        routes = [parse_route(text) for text in texts]
        for route in routes:
            check_route(route)
            route.port = program.server_port
        port = free_port()
        tasks = {"t1": "127.0.0.1"}
        targets = tuple(
            Target("p", route, {} if route.path in ("/gone", "/asleep") else tasks, page=page) for route in routes
        )
        targets = tuple(replace(one, sleep_after=60.0) if one.route.path == "/asleep" else one for one in targets)
        wanted = configuration(State(targets), tmp_path, "")
        text = (
            wanted.text().replace("0.0.0.0:80", f"127.0.0.1:{port}").replace("0.0.0.0:443", f"127.0.0.1:{free_port()}")
        )
        for name, content in {"haproxy.cfg": text.encode(), **wanted.files}.items():
            (tmp_path / name).write_bytes(content)
        if wanted.checks_passwords:
            started.append(start_checker(tmp_path))
        command = ["haproxy", "-db", "-f", str(tmp_path / "haproxy.cfg")]
        with open(tmp_path / "haproxy.log", "wb") as log:
            started.append(subprocess.Popen(command, stdout=log, stderr=log))

        def ask(path: str = "/", body: bytes | None = None, **headers: str) -> tuple[int, dict[str, str]]:
            request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", body)
            for name, value in {"host": "a.example.com", **headers}.items():
                request.add_header(name.replace("_", "-"), value)
            try:
                with urllib.request.urlopen(request, timeout=30) as answer:
                    return answer.status, json.load(answer) | {f"answer {k}": v for k, v in answer.headers.items()}
            except urllib.error.HTTPError as error:
                with error:
                    return error.code, {"said": error.read().decode()}
            except OSError:
                return 0, {}

        ask.port = port  # type: ignore[attr-defined]
        wait_until(lambda: ask()[0], "haproxy answers", 30)
        return ask

    yield opened
    for process in started:
        process.terminate()
        process.wait()
    program.shutdown()
    program.server_close()


def basic(name: str, password: str) -> str:
    return f"Basic {base64.b64encode(f'{name}:{password}'.encode()).decode()}"


def test_the_most_specific_route_wins(door: Callable[..., Ask]) -> None:
    def mark(place: str) -> str:
        return f"{place},request-header=X-Route:{place}"

    ask = door(*map(mark, ("a.example.com", "a.example.com/api", "a.example.com/api/v2", "*.example.com", "/any", "*")))
    for host, path, place in (
        ("a.example.com", "/", "a.example.com"),
        ("A.example.com:80", "/x?y", "a.example.com"),
        ("a.example.com", "/api", "a.example.com/api"),
        ("a.example.com", "/apis", "a.example.com"),
        ("a.example.com", "/api/v2/x", "a.example.com/api/v2"),
        ("b.example.com", "/any", "*.example.com"),
        ("x.b.example.com", "/any/x", "/any"),
        ("example.com", "/", "*"),
    ):
        assert ask(path, host=host)[1]["x-route"] == place, (host, path)


def test_paths_and_headers_are_rewritten_as_configured(door: Callable[..., Ask]) -> None:
    ask = door('/it\'s,strip-path,request-header=X-A:50% "of" it,request-header=X-B:,response-header=X-C:c')
    status, seen = ask("/it's/x?y=1", x_b="gone", x_forwarded_for="6.6.6.6")
    assert (status, seen["path"], seen["x-a"], seen["answer x-c"]) == (200, "/x?y=1", '50% "of" it', "c")
    assert "x-b" not in seen
    assert seen["x-forwarded-for"] == "127.0.0.1"
    assert ask("/it's")[1]["path"] == "/"


@pytest.mark.parametrize("hashes", [(APR1,), (SHA256,), (SHA256, APR1)])
def test_basic_auth_admits_only_users_with_the_right_password(
    door: Callable[..., Ask], hashes: tuple[str, ...]
) -> None:
    ask = door(",".join(["*", *(f"user=joe{number}:{hash}" for number, hash in enumerate(hashes))]), "/open")
    assert ask("/open")[0] == 200
    for _ in range(2):
        # The second pass uses cached results.
        for number in range(len(hashes)):
            assert ask(authorization=basic(f"joe{number}", "secret"))[0] == 200
            assert ask(authorization=basic(f"joe{number}", "Secret"))[0] == 401
        assert ask(authorization=basic("jim", "secret"))[0] == 401
        assert ask(authorization="Basic ???")[0] == 401
        assert ask()[0] == 401


def test_allow_lists_body_limits_and_rate_limits_apply(door: Callable[..., Ask]) -> None:
    ask = door(
        "/far,allow=10.0.0.0/8", "/near,allow=10.0.0.0/8,allow=127.0.0.1", "/small,max-body=10", "/slow,max-requests=3"
    )
    assert ask("/far")[0] == 403
    assert ask("/near")[0] == 200
    assert ask("/small", b"x" * 10)[0] == 200
    assert ask("/small", b"x" * 11)[0] == 413
    assert 429 in [ask("/slow")[0] for _ in range(10)]


def test_a_custom_error_page_is_served_without_tasks_and_in_maintenance(door: Callable[..., Ask]) -> None:
    page = "<h1>Back söön</h1>".encode()
    ask = door("*", "/gone", "/shut,maintenance", page=page)
    assert ask()[0] == 200
    for path in ("/gone", "/shut"):
        assert ask(path) == (503, {"said": page.decode()})


def test_maintenance_has_a_default_message(door: Callable[..., Ask]) -> None:
    ask = door("*", "/shut,maintenance")
    assert ask("/shut/x") == (503, {"said": "down for maintenance\n"})


def test_a_backend_that_exceeds_the_timeout_gives_504(door: Callable[..., Ask]) -> None:
    ask = door("*", "/slow,timeout=200ms")
    assert ask("/")[0] == 200
    assert ask("/slow/stuck")[0] == 504


def test_an_unanswered_request_is_retried_unless_it_may_have_had_an_effect(door: Callable[..., Ask]) -> None:
    ask = door("*")
    visitor = http.client.HTTPConnection("127.0.0.1", ask.port, timeout=30)  # type: ignore[attr-defined]
    # From the second request on, HAProxy reuses an idle backend connection.
    for number, path in enumerate(("/", "/dropped/a", "/dropped/b", "/")):
        visitor.request("GET", path, headers={"X-Number": str(number)})
        answer = visitor.getresponse()
        assert (answer.status, json.load(answer)["x-number"]) == (200, str(number))
    visitor.close()
    assert ask("/dropped/c", b"x")[0] == 502


def test_requests_are_logged_only_on_routes_with_an_access_log(
    door: Callable[..., Ask], tmp_path: Path, haproxy: tuple[int, int]
) -> None:
    ask = door("*,access-log", "/quiet")
    assert ask("/quiet/x")[0] == 200
    assert ask("/a%20b?token=secret", body=b"x", host="Shop.example.com:80")[0] == 200
    # A space in the host must not add a word to the line. The newest HAProxy refuses such a host.
    place, status = (["GET", "a%20b/c"], 200) if haproxy <= (3, 0) else (["<BADREQ>", "-<BADREQ>"], 400)
    assert ask("/c", host="a b")[0] == status

    def lines() -> list[str]:
        return [line for line in (tmp_path / "haproxy.log").read_text().splitlines() if line[:1].isdigit()]

    wait_until(lambda: len(lines()) == 3, "all is written", 30)
    words = [line.split() for line in lines()]
    # The first line is the fixture's readiness request.
    assert [line[2:6] for line in words[1:]] == [
        ["127.0.0.1", "POST", "shop.example.com/a%20b", "200"],
        ["127.0.0.1", *place, str(status)],
    ]


def test_a_request_waiting_in_a_replaced_process_is_redirected_to_retry(
    door: Callable[..., Ask], tmp_path: Path
) -> None:
    door("*", "/asleep")
    port = re.search(r"bind 127.0.0.1:(\d+)$", (tmp_path / "haproxy.cfg").read_text(), re.MULTILINE)
    assert port is not None

    def until_answered() -> tuple[int, str | None]:
        connection = http.client.HTTPConnection("127.0.0.1", int(port[1]), timeout=30)
        connection.request("GET", "/asleep/x?a=b")
        answer = connection.getresponse()
        connection.close()
        return answer.status, answer.getheader("Location")

    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(until_answered)
        wait_until(lambda: ",BACKEND,0,0,1," in asyncio.run(admin.ask(tmp_path / "admin", "show stat")), "it waits", 30)
        pid = asyncio.run(admin.process_id(tmp_path / "admin"))
        # A new process sends this signal when it takes over.
        os.kill(pid, signal.SIGUSR1)
        assert waiting.result(30) == (307, "/asleep/x?a=b")


def test_oversized_and_slow_requests_are_refused_without_delaying_others(
    door: Callable[..., Ask], haproxy: tuple[int, int]
) -> None:
    ask = door("*")
    assert ask(cookie="x" * 14_000)[0] == 200
    port = ask.port  # type: ignore[attr-defined]

    def said(*parts: bytes) -> bytes:
        with socket.create_connection(("127.0.0.1", port), timeout=60) as visitor:
            for part in parts:
                visitor.sendall(part)
            return visitor.makefile("rb").read()

    begun = b"GET / HTTP/1.1\r\nHost: a.example.com\r\n"
    with concurrent.futures.ThreadPoolExecutor() as pool:
        slow = pool.submit(said, begun)
        answer = said(begun, b"Cookie: " + b"x" * 16_500 + b"\r\n\r\n")
        assert answer.startswith(b"HTTP/1.1 400 " if haproxy <= (3, 0) else b"HTTP/1.1 431 ")
        assert ask()[0] == 200
        answer = slow.result()
    assert answer.startswith(b"HTTP/1.1 408 ")
