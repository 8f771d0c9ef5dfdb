"""The swarm's registry mirrors and insecure registries: set by flags, or migrated from Docker."""

import json

import pytest

from tests.unit.cli.conftest import Flota
from tests.unit.cli.daemon import Daemon
from tests.unit.worker.images.odd_registry import Request, odd_registry

CONFIG = {"Mirrors": ["https://mirror.test/"], "InsecureRegistryCIDRs": ["127.0.0.0/8", "10.0.0.0/8"]}


def settings(swarm: Daemon) -> tuple[list[str], list[str]]:
    spec = swarm.cluster.store.cluster.spec
    return list(spec.registry_mirrors), list(spec.insecure_registries)


def test_migrate_adds_dockers_settings_once(swarm: Daemon, flota: Flota) -> None:
    def docker(request: Request) -> bool:
        return request.reply(200, json.dumps({"RegistryConfig": CONFIG} if "/info" in request.path else []).encode())

    assert flota("swarm", "update", "--insecure-registry", "own.test:5000").status == 0
    with odd_registry() as server:
        server.before = docker
        migrate = ("migrate", "--from", f"tcp://{server.address}")
        assert flota(*migrate).lines == ["+ registry mirror https://mirror.test", "+ insecure registry 10.0.0.0/8"]
        assert settings(swarm) == ([], ["own.test:5000"])
        for _ in range(2):
            assert flota(*migrate, "--apply").status == 0
    assert settings(swarm) == (["https://mirror.test"], ["own.test:5000", "10.0.0.0/8"])
    assert "Registry Mirrors: https://mirror.test" in flota("info").out
    assert flota("swarm", "update", "--registry-mirror=", "--insecure-registry=").status == 0
    assert settings(swarm) == ([], [])


@pytest.mark.parametrize(
    ("flag", "message"),
    [
        ("--registry-mirror=mirror.test", "http[s]://HOST[:PORT][/PATH] is needed"),
        ("--registry-mirror=https://mirror.test:99999", "http[s]://HOST[:PORT][/PATH] is needed"),
        ("--registry-mirror=https://me:secret@mirror.test", "has credentials"),
        ("--insecure-registry=http://plain.test", "HOST[:PORT] or a range"),
        ("--insecure-registry=10.0.0.0/33", "HOST[:PORT] or a range"),
    ],
)
def test_bad_values_are_refused(swarm: Daemon, flota: Flota, flag: str, message: str) -> None:
    done = flota("swarm", "update", flag)
    assert (message in done.err, "secret" in done.err, settings(swarm)) == (True, False, ([], []))
