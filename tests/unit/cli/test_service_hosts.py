"""Hosts of new routes that lead to no node are named, and nothing fails for it."""

import threading
from pathlib import Path

import pytest

from tests.unit.cli.conftest import Flota
from tests.unit.cli.daemon import Daemon

QUIET = ("service", "create", "--detach", "--no-resolve-image", "--quiet")
ABSENT = "{} does not resolve here yet: point it at one or more nodes"


def test_hosts_that_lead_to_no_node_are_named(swarm: Daemon, flota: Flota, monkeypatch: pytest.MonkeyPatch) -> None:
    node = next(iter(swarm.cluster.store.nodes)).status.address
    answers = {"here.example.com": {"192.0.2.1", node}, "cdn.example.com": {"192.0.2.1", "2001:db8::1"}}
    asked: list[str] = []

    def look_up(host: str) -> set[str]:
        asked.append(host)
        if host not in answers:
            raise OSError("Name or service not known")
        return answers[host]

    monkeypatch.setattr("flota.client.route_hosts.look_up", look_up)
    hosts = (*answers, "new.example.com", "*.example.com", "/any")
    done = flota(*QUIET, "--name", "web", *(word for host in hosts for word in ("--route", host)), "busybox")
    assert done.status == 0
    far = "cdn.example.com resolves to 192.0.2.1, 2001:db8::1, no node of this swarm: "
    assert far + "requests come only if they are passed on from there" in done.err
    assert ABSENT.format("new.example.com") in done.err
    assert len(done.err.splitlines()) == 2
    assert sorted(asked) == ["cdn.example.com", "here.example.com", "new.example.com"]
    done = flota("service", "update", "--detach", "--route-add", "newer.example.com", "web")
    assert (done.status, len(done.err.splitlines())) == (0, 1)
    assert ABSENT.format("newer.example.com") in done.err
    assert asked[3:] == ["newer.example.com"], "only new ones are looked up"


def test_a_name_server_that_does_not_answer_holds_nobody_up(
    swarm: Daemon, flota: Flota, monkeypatch: pytest.MonkeyPatch
) -> None:
    over = threading.Event()
    monkeypatch.setattr("flota.client.route_hosts._LIMIT", 0.01)
    monkeypatch.setattr("flota.client.route_hosts.look_up", lambda host: {str(over.wait(60))})
    done = flota(*QUIET, "--name", "web", "--route", "slow.example.com", "busybox")
    over.set()
    assert done.status == 0
    assert ABSENT.format("slow.example.com") in done.err


def test_a_stack_names_the_hosts_of_its_new_routes(
    swarm: Daemon, flota: Flota, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flota.client.route_hosts.look_up", lambda host: set())
    file = tmp_path / "compose.yml"

    def deployed(*hosts: str) -> list[str]:
        file.write_text(f"services: {{web: {{image: busybox, x-flota: {{routes: [{', '.join(hosts)}]}}}}}}")
        done = flota("stack", "deploy", "--detach", "--resolve-image", "never", "-c", str(file), "shop")
        assert done.status == 0
        return done.err.splitlines()

    assert deployed("a.example.com") == [f"Warning: {ABSENT.format('a.example.com')}"]
    assert deployed("a.example.com", "b.example.com") == [f"Warning: {ABSENT.format('b.example.com')}"]
    assert deployed("a.example.com", "b.example.com") == []


def test_routers_whose_place_a_route_takes_are_named(swarm: Daemon, flota: Flota) -> None:
    done = flota(*QUIET, "--route", "/api", "--label", "traefik.http.routers.site.rule=Host(`a.test`)", "busybox")
    assert "router site has no effect" in done.err
