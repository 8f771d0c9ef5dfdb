"""A command whose effect differs from what its flags suggest prints a warning and succeeds."""

import pytest

from tests.unit.cli.conftest import Flota
from tests.unit.cli.daemon import Daemon


@pytest.mark.parametrize(
    ("flags", "warning"),
    [
        ("--env-add OWN", "the variable OWN has no value in this shell: the service keeps its own"),
        ("--env-add OTHER", "the variable OTHER has no value in this shell: it is unset, even if the image has one"),
        ("--network-add back", "the service is already attached to network back"),
        (
            "--generic-resource-add gpu=1 --generic-resource-add gpu=2",
            "duplicate generic resource 'gpu': only the last one counts",
        ),
        ("--generic-resource-add gpu=1 --generic-resource-add gpu=1", ""),
    ],
)
def test_ineffective_or_surprising_update_flags_cause_a_warning(
    swarm: Daemon, flota: Flota, monkeypatch, flags: str, warning: str
) -> None:
    for name in ("OWN", "OTHER"):
        monkeypatch.delenv(name, raising=False)
    flota("network", "create", "back")
    flota("service", "create", "-d", "--replicas=0", "--name", "web", "--network", "back", "-e", "OWN=1", "nginx:1")
    done = flota("service", "update", "-d", *flags.split(), "web")
    assert (done.status, done.err) == (0, f"Warning: {warning}\n" if warning else "")
    assert "OWN=1" in swarm.cluster.store.services.by_name("web").spec.task.container.env


def test_a_route_that_overrides_traefik_labels_causes_a_warning(swarm: Daemon, flota: Flota) -> None:
    labels = ("--label", "traefik.enable=true", "--label", "traefik.http.routers.old.rule=Host(`old.test`)")
    port = ("--label", "traefik.http.services.old.loadbalancer.server.port=80")
    done = flota("service", "create", "-d", *labels, *port, "--route", "*.new.test,port=80", "nginx:1")
    assert done.status == 0, done.err
    assert "--route takes the place of the labels for Traefik: router old has no effect" in done.err
