"""A new route whose host does not resolve to a node causes a warning, but no failure."""

import threading
from pathlib import Path

import pytest

from tests.unit.cli.conftest import Flota
from tests.unit.cli.daemon import Daemon

QUIET = ("service", "create", "--detach", "--no-resolve-image", "--quiet")
ABSENT = "{} does not resolve here yet: point it at one or more nodes"


def test_hosts_that_do_not_resolve_to_a_node_cause_a_warning(
    swarm: Daemon, flota: Flota, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = next(iter(swarm.cluster.store.nodes)).status.address
    answers = {"here.example.com": {"192.0.2.1", node}, "cdn.example.com": {"192.0.2.1", "2001:db8::1"}}
    asked: list[str] = []

    def look_up(host: str) -> set[str]:
        asked.append(host)
        if host not in answers:
            raise OSError("Name or service not known")
        return answers[host]

    monkeypatch.setattr("flota.client.routing.route_hosts.look_up", look_up)
    hosts = (*answers, "new.example.com", "*.example.com", "/any")
    done = flota(*QUIET, "--name", "web", *(word for host in hosts for word in ("--route", host)), "busybox")
    assert done.status == 0
    far = "cdn.example.com resolves to 192.0.2.1, 2001:db8::1, no node of this swarm: "
    assert far + "requests come only if they are passed on from there" in done.err
    assert ABSENT.format("new.example.com") in done.err
    assert len([line for line in done.err.splitlines() if "wildcard" not in line]) == 2
    assert sorted(asked) == ["cdn.example.com", "here.example.com", "new.example.com"]
    done = flota(
        "service", "update", "--detach", "--route-add", "newer.example.com", "--route-rm", "*.example.com", "web"
    )
    assert (done.status, len(done.err.splitlines())) == (0, 1)
    assert ABSENT.format("newer.example.com") in done.err
    assert asked[3:] == ["newer.example.com"], "only new ones are looked up"


def test_a_slow_dns_lookup_times_out_with_a_warning(
    swarm: Daemon, flota: Flota, monkeypatch: pytest.MonkeyPatch
) -> None:
    over = threading.Event()
    monkeypatch.setattr("flota.client.routing.route_hosts._LIMIT", 0.01)
    monkeypatch.setattr("flota.client.routing.route_hosts.look_up", lambda host: {str(over.wait(60))})
    done = flota(*QUIET, "--name", "web", "--route", "slow.example.com", "busybox")
    over.set()
    assert done.status == 0
    assert ABSENT.format("slow.example.com") in done.err


def test_a_stack_deploy_checks_only_the_hosts_of_new_routes(
    swarm: Daemon, flota: Flota, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flota.client.routing.route_hosts.look_up", lambda host: set())
    file = tmp_path / "compose.yml"

    def deployed(*hosts: str) -> list[str]:
        file.write_text(f"services: {{web: {{image: busybox, x-flota: {{routes: [{', '.join(hosts)}]}}}}}}")
        done = flota("stack", "deploy", "--detach", "--resolve-image", "never", "-c", str(file), "shop")
        assert done.status == 0
        return done.err.splitlines()

    assert deployed("a.example.com") == [f"Warning: {ABSENT.format('a.example.com')}"]
    assert deployed("a.example.com", "b.example.com") == [f"Warning: {ABSENT.format('b.example.com')}"]
    assert deployed("a.example.com", "b.example.com") == []


def test_a_traefik_router_overridden_by_a_route_causes_a_warning(swarm: Daemon, flota: Flota) -> None:
    done = flota(*QUIET, "--route", "/api", "--label", "traefik.http.routers.site.rule=Host(`a.test`)", "busybox")
    assert "router site has no effect" in done.err
