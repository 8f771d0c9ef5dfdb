"""The front door's configuration: what it says, and that HAProxy takes it."""

import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from flota.door.configuration import Configuration, configuration
from flota.door.model import State, Target
from flota.v1.routes_pb2 import HttpRoute
from tests.certificates import certificate_for

HAPROXY = Path(__file__).parents[3] / ".cache/haproxy/haproxy"
OWNER = "user nobody\n    group nogroup"


def target(place: str = "", tasks: dict[str, str] | None = None, **route: object) -> Target:
    host, _, path = place.partition("/")
    return Target("web", HttpRoute(host=host, path=f"/{path}" if path else "", **route), tasks or {})  # type: ignore[arg-type]


def made(directory: Path, *targets: Target, certificate: bytes = b"") -> Configuration:
    state = State(targets, {"c1": certificate} if certificate else {})
    return configuration(state, directory, OWNER, (4, 6))


EVERYTHING = (
    target("shop.example.com", {"t1": "10.0.0.5", "t2": "10.0.0.6"}, port=8080),
    target("shop.example.com/it's", {"t1": "10.0.0.5"}, strip_path=True, sticky_cookie="sid"),
    target("*.example.com", {"t3": "10.0.0.7"}, protocol=HttpRoute.PROTOCOL_H2C),
    target(
        "/api",
        users=["joe:$5$salt$hash"],
        request_headers={"X-A": '100% it\'s "so" \\ #'},
        response_headers={"Server": ""},
    ),
    target(""),
)


@pytest.mark.needs("haproxy")
@pytest.mark.parametrize("with_certificate", [True, False])
def test_haproxy_takes_it(tmp_path: Path, with_certificate: bool) -> None:
    pem = certificate_for("shop.example.com") if with_certificate else b""
    wanted = made(tmp_path, *EVERYTHING, certificate=pem)
    for name, content in {"haproxy.cfg": wanted.text().encode(), **wanted.files}.items():
        (tmp_path / name).write_bytes(content)
    done = subprocess.run(
        [HAPROXY, "-c", "-f", tmp_path / "haproxy.cfg"], capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stderr


def test_another_task_needs_no_other_process_and_another_route_does(tmp_path: Path) -> None:
    one = target("shop.example.com", {"t1": "10.0.0.5"})
    before = made(tmp_path, one)
    assert not before.needs_another(made(tmp_path, replace(one, tasks={"t2": "10.0.0.6"})))
    assert before.needs_another(made(tmp_path, one, target("/api")))
    assert before.needs_another(made(tmp_path, one, certificate=certificate_for("a.example.com")))


def test_visitors_are_led_to_https_where_there_is_a_certificate_for_the_host(tmp_path: Path) -> None:
    pem = certificate_for("shop.example.com", "*.a.example.com")
    targets = {
        "shop.example.com": True,
        "www.shop.example.com": False,
        "*.a.example.com": True,
        "x.a.example.com": True,
        "": False,
    }
    backends = made(tmp_path, *map(target, targets), certificate=pem).backends.values()
    assert ["redirect scheme https" in text for text in backends] == list(targets.values())
    [plain] = made(tmp_path, target("shop.example.com", plain=True), certificate=pem).backends.values()
    assert "redirect" not in plain


def test_a_certificate_that_cannot_be_read_keeps_nobody_else_from_being_served(tmp_path: Path) -> None:
    wanted = made(tmp_path, target("shop.example.com"), certificate=b"no certificate")
    assert wanted.files["certificates"] == b""
