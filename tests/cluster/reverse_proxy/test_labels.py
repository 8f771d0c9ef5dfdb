"""Traefik labels in a running swarm: middlewares from other stacks and from configs, and the warnings for users."""

import base64
import os
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path

import pytest

from flota.lab import Lab
from tests.cluster.reverse_proxy.loopback import APR1
from tests.cluster.reverse_proxy.swarms import HAPROXY
from tests.cluster.waiting import wait_until

pytestmark = [pytest.mark.timeout(400), pytest.mark.needs("haproxy")]
STACK = """
services:
  app:
    image: busybox
    command: [sh, -c, "cd /tmp; mkdir admin; echo page | tee index.html admin/index.html; exec httpd -f"]
    labels:
      - traefik.http.routers.site.rule=Host(`app.test`)
      - traefik.http.routers.admin.rule=Host(`app.test`) && PathPrefix(`/admin`)
      - traefik.http.routers.admin.middlewares=staff@swarm,near@file
      - traefik.http.routers.sso.rule=Host(`sso.test`)
      - traefik.http.routers.sso.middlewares=login
      - traefik.http.middlewares.login.forwardauth.address=http://login:9091/
  login:
    image: busybox
    command: [sh, -c, "cd /tmp; echo yes > index.html; exec httpd -f -p 9091"]
    stop_signal: SIGKILL
"""
FILE = "http: {middlewares: {near: {ipAllowList: {sourceRange: [203.0.113.0/24]}}}}"


def test_a_route_opens_and_closes_with_the_middlewares_that_it_references(
    make_lab: Callable[..., Lab], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("PATH", f"{os.environ['PATH']}:{HAPROXY}")
    node = make_lab(1, 0).nodes["m1"]

    def said(*words: str) -> str:
        done = node.exec(["flota", *words], check=False)
        return done.stdout + done.stderr

    def status(host: str, path: str = "/", **headers: str) -> int:
        request = urllib.request.Request(f"http://{node.address}{path}", headers={"Host": host, **headers})
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=30) as answer:
                return answer.status
        except urllib.error.HTTPError as error:
            with error:
                return error.code
        except OSError:
            return 0

    (tmp_path / "stack.yml").write_text(STACK)
    (tmp_path / "file.yml").write_text(FILE)
    closed = "route app.test/admin (router admin) is closed (403): 'staff': no service has this middleware"
    for _ in ("new", "unchanged"):
        deployed = said("stack", "deploy", "--detach", "-c", str(tmp_path / "stack.yml"), "s")
        assert (closed in deployed, deployed.count("is closed")) == (True, 1), deployed
    wait_until(lambda: status("app.test") == status("sso.test") == 200, "the open routes answer")
    assert status("app.test", "/admin/") == 403
    for command in (("doctor",), ("service", "ps", "s_app"), ("route", "ls")):
        assert closed in said(*command), command

    label = f"traefik.http.middlewares.staff.basicauth.users=ann:{APR1}"
    node.flota("service", "create", "--detach", "--name", "edge", "--replicas", "0", "--label", label, "busybox")
    node.flota("config", "create", "--label", "flota.front-door=middlewares", "file", str(tmp_path / "file.yml"))
    wait_until(lambda: status("app.test", "/admin/") == 401, "the password is asked for")
    visitor = {"Authorization": f"Basic {base64.b64encode(b'ann:secret').decode()}", "X-Forwarded-For": "203.0.113.9"}
    assert status("app.test", "/admin/", **visitor) == 403
    node.flota("swarm", "update", "--trusted-proxy", f"{node.address.rpartition('.')[0]}.0/24")
    wait_until(lambda: status("app.test", "/admin/", **visitor) == 200, "the client behind the proxy is allowed")
    assert said("route", "explain", "http://app.test//admin/x").splitlines() == [
        "Route:       app.test/admin (router admin)",
        "Rule:        Host(app.test) && PathPrefix(/admin), priority 40",
        "Service:     s_app, port 80",
        "Guard:       a password of ann (staff@swarm)",
        "Guard:       only clients in 203.0.113.0/24 (near@file)",
        "Request:     GET /admin/x",
    ]

    node.flota("service", "scale", "--detach", "s_login=0")
    wait_until(lambda: status("sso.test") == 503, "nobody gets in while the login service is away")
    node.flota("service", "rm", "edge")
    wait_until(lambda: status("app.test", "/admin/", **visitor) == 403, "the route is closed again")
