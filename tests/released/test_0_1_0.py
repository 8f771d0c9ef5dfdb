"""The state of release 0.1.0 loads completely. README.md lists the state."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from flota.lab import Lab
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until
from tests.needs import TOOLS
from tests.released import disks
from tests.released.checks import (
    DOCKER,
    EVERYWHERE,
    routed,
    rows,
    services,
    wait_for_page,
)

pytestmark = [
    pytest.mark.xdist_group("released-2"),
    pytest.mark.timeout(600),
    pytest.mark.needs("root", "haproxy", "docker"),
]
FILES = disks.HERE / "0.1.0"
PAGE = "built-by-8374647\n"
FLOATING = "198.19.202.9"


@pytest.fixture(scope="module")
def upgraded() -> Iterator[Lab]:
    with pytest.MonkeyPatch.context() as patched:
        patched.setenv("PATH", str(Path(TOOLS["haproxy"]).parent), prepend=":")
        with disks.boot("0.1.0") as lab:
            with LabSwarm(lab) as swarm:
                wait_until(lambda: swarm.ready() == EVERYWHERE, "all nodes READY", 120, step=0.2)
                for name, count in (("site", 2), ("keeper", 1), ("shop_page", 1)):
                    wait_until(lambda n=name, c=count: swarm.runs(n, c), f"{name} runs", 120, step=0.2)
            yield lab


def test_services_and_the_built_image_are_kept(upgraded: Lab) -> None:
    expected = {
        "halted": "0/0 (stopped)",
        "keeper": "1/1",
        "nap": "0/0 (asleep)",
        "once": "0/0 (2/2 completed)",
        "shop_page": "1/1",
        "site": "2/2",
    }
    wait_until(lambda: services(upgraded.nodes["m1"]) == expected, "all services as they were", step=1)
    for node in upgraded.nodes.values():
        wait_for_page(node.address, PAGE)


def test_routes_answer_at_the_floating_address_with_the_same_root(upgraded: Lab) -> None:
    wait_until(
        lambda: routed(FLOATING, "site.lan", str(FILES / "internal-root.pem")) == PAGE, "site.lan by HTTPS", step=0.5
    )
    wait_until(lambda: routed(FLOATING, "nap.lan") == PAGE, "nap.lan wakes its service", step=0.5)


def test_volumes_history_users_and_audit_log_are_kept(upgraded: Lab) -> None:
    m1, m2, w1 = (upgraded.nodes[name] for name in ("m1", "m2", "w1"))
    assert json.loads(m1.flota("node", "inspect", "w1", "--format", "{{json .Spec.Labels}}")) == {"disk": "ssd"}
    volumes = set(rows(m1, "volume", "ls", "--format", "{{.Node}} {{.Name}}"))
    assert {"w1 precious", "m2 shop_pages", "m2 alonedata"} <= volumes
    assert (w1.disk / "flota/volumes/precious/_data/copied").read_text() == "secret-of-8374647"
    assert (m2.disk / "flota/volumes/alonedata/_data/x").read_text() == "standalone\n"
    assert m2.exec([*DOCKER, "ps", "--filter", "name=alone", "--format", "{{.State}}"]).stdout == "running\n"
    assert rows(m1, "stack", "history", "-q", "shop") == ["1", "2"]
    assert m1.flota("service", "inspect", "shop_page", "--format", "{{.Spec.Labels.edition}}").strip() == "second"
    [user] = rows(m1, "user", "ls")[1:]
    assert {"deployer", "operator", "shop"} <= set(user.split())
    assert "deployer" in m1.flota("audit")


def test_status_names_the_protection_that_is_off(upgraded: Lab) -> None:
    m1 = upgraded.nodes["m1"]

    def listed() -> list[dict[str, str]]:
        problems = json.loads(m1.flota("status", "--format", "json"))["Attention"]
        return [one for one in problems if one["Code"].startswith("protection-")]

    (problem,) = wait_until(listed, "the protection is listed", step=1)
    # The mount of keeper has affinity=node, which protects it already.
    assert (problem["Code"], problem["What"].rpartition(": ")[2]) == ("protection-volumes", "shop_page")
    assert problem["Advice"].endswith("flota swarm update --volume-on-loss wait")


def test_the_releases_backup_is_restored(upgraded: Lab) -> None:
    """Must run last: m1 leaves the swarm."""
    m1 = upgraded.nodes["m1"]
    for name in ("m2", "m3", "w1"):
        upgraded.kill(name)
    m1.flota("swarm", "leave", "--force")
    m1.flota("backup", "restore", str(FILES / "swarm.backup"))
    assert set(services(m1)) == {"halted", "keeper", "nap", "once", "shop_page", "site"}
    assert rows(m1, "stack", "history", "-q", "shop") == ["1", "2"]
    assert "deployer" in m1.flota("user", "ls")
