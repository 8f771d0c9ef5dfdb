"""The initial release's state loads completely. README.md lists the state."""

import json
from collections.abc import Iterator

import pytest

from flota.lab import Lab
from flota.v1.control_pb2 import ListNetworksRequest, ListSecretsRequest
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until
from tests.released import disks
from tests.released.checks import (
    DOCKER,
    EVERYWHERE,
    configs,
    rows,
    services,
    wait_for_page,
)

pytestmark = [pytest.mark.xdist_group("released"), pytest.mark.timeout(600), pytest.mark.needs("root", "docker")]
FILES = disks.HERE / "0.1.0-initial"


@pytest.fixture(scope="module")
def upgraded() -> Iterator[Lab]:
    with disks.boot("0.1.0-initial") as lab:
        with LabSwarm(lab) as swarm:
            wait_until(lambda: swarm.ready() == EVERYWHERE, "all nodes READY", 120, step=0.2)
        yield lab


@pytest.fixture(scope="module")
def locked() -> Iterator[Lab]:
    with disks.boot("0.1.0-locked") as lab:
        yield lab


def test_services_run_again_on_the_stored_nodes(upgraded: Lab) -> None:
    m1, expected = upgraded.nodes["m1"], {
        "agent": "4/4",
        "everywhere": "0/0 (4/4 completed)",
        "keeper": "1/1",
        "once": "0/0 (3/3 completed)",
        "shop_page": "2/2",
        "web": "4/4",
    }  # fmt: skip
    with LabSwarm(upgraded) as swarm:
        for name, count in (("web", 4), ("agent", 4), ("shop_page", 2), ("keeper", 1)):
            wait_until(
                lambda name=name, count=count: swarm.runs(name, count),  # type: ignore[misc]
                f"{count} tasks of {name}",
                120,
                step=0.2,
            )
    wait_until(lambda: services(m1) == expected, "all services as they were", step=1)
    # The stored tasks count as running as soon as two managers are up, so the third may still be starting.
    statuses = ["Leader", "Reachable", "Reachable"]
    listing = "node", "ls", "--format", "{{.ManagerStatus}}"
    wait_until(lambda: sorted(m1.flota(*listing).split()) == statuses, "all managers are reachable")
    labels = m1.flota("node", "inspect", "w1", "m2", "--format", "{{json .Spec.Labels}}").splitlines()
    assert [json.loads(line) for line in labels] == [{"disk": "ssd", "zone": "a"}, {"zone": "b"}]
    for node in upgraded.nodes.values():
        wait_for_page(node.address, "colour = green\n")


def test_objects_and_history_are_kept(upgraded: Lab) -> None:
    m1 = upgraded.nodes["m1"]
    with LabSwarm(upgraded) as swarm:
        control = swarm.control()
        networks = {one.spec.annotations.name: one for one in control.ListNetworks(ListNetworksRequest()).networks}
        [secret] = control.ListSecrets(ListSecretsRequest()).secrets
        assert {"shop_note", "shop_note.2", "site.conf"} <= configs(swarm, "m1")
    assert set(networks) == {"back", "flota", "ingress", "safe", "shop_default", "six"}
    assert "10.77.0.0/24" in [one.subnet for one in networks["six"].ipam]
    assert secret.spec.annotations.name == "db_password"
    assert rows(m1, "stack", "history", "-q", "shop") == ["1", "2"]
    assert [line.split()[0] for line in m1.flota("service", "history", "web").splitlines()] == ["REVISION", "2", "1"]


def test_volumes_and_standalone_containers_are_kept(upgraded: Lab) -> None:
    m1, m2, w1 = (upgraded.nodes[name] for name in ("m1", "m2", "w1"))
    there = rows(m1, "volume", "ls", "--format", "{{.Node}} {{.Name}}")
    assert {"w1 precious", "w1 bound", "m2 alonedata"} <= set(there)
    assert sum(line.endswith(" shop_pages") for line in there) >= 2
    assert '"keep": "yes"' in w1.flota("volume", "inspect", "precious")
    volumes = w1.disk / "flota/volumes"
    assert (volumes / "precious/_data/copied").read_text() == "s3cret-of-a050446"
    assert '"device": "/srv"' in w1.flota("volume", "inspect", "bound")
    assert (m2.disk / "flota/volumes/alonedata/_data/x").read_text() == "standalone\n"
    listed = m2.exec([*DOCKER, "ps", "-a", "--format", "{{.Names}} {{.Status}}"]).stdout
    states = dict(line.split(" ", 1) for line in listed.splitlines())
    assert states["alone"].startswith("Up ")
    assert states["done"].startswith("Exited (3)")
    assert states["guest"].startswith("Exited (255)")
    assert m2.exec([*DOCKER, "logs", "done"]).stdout == "said before it ended\n"
    m2.exec([*DOCKER, "start", "guest"])
    wait_until(lambda: services(m1).get("web") == "4/4", "web runs", 120, step=0.5)
    assert "0% packet loss" in m2.exec([*DOCKER, "exec", "guest", "ping", "-c", "1", "web"]).stdout
    assert "local1" in m2.exec([*DOCKER, "network", "ls"]).stdout


def test_a_locked_manager_unlocks_and_a_backup_restores(locked: Lab) -> None:
    m1 = locked.nodes["m1"]
    wait_until(lambda: "locked" in m1.exec(["flota", "info"], check=False).stdout, "it asks for its key", 60)
    m1.exec(["flota", "swarm", "unlock"], input=(FILES / "locked.unlock-key").read_text())
    wait_until(lambda: services(m1) == {"after": "1/1", "web": "2/2"}, "its services", 120, step=1)
    assert rows(m1, "secret", "ls", "--format", "{{.Name}}") == ["sealed"]
    m1.flota("swarm", "leave", "--force")
    m1.flota("backup", "restore", str(FILES / "swarm.backup"))
    assert set(services(m1)) == {"agent", "everywhere", "keeper", "once", "shop_page", "web"}
    assert len(rows(m1, "node", "ls", "-q")) == 5
    assert rows(m1, "stack", "history", "-q", "shop") == ["1", "2"]
