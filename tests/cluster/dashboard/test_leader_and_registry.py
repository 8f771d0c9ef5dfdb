"""Actions of the dashboard that depend on a registry, or on a leader that fails meanwhile."""

import json
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from flota.lab import Lab
from tests.cluster.dashboard import team
from tests.cluster.dashboard.visitor import Visitor
from tests.cluster.images.registry import PASSWORD, USER, Registry
from tests.cluster.waiting import wait_until
from tests.needs import require
from tests.unit.worker.images.making import MadeImage, tar

pytestmark = [pytest.mark.xdist_group("browser"), pytest.mark.slow]


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with team.lab_with_doors(managers=3, workers=0) as lab:
        yield lab


@pytest.fixture(scope="module")
def admin(lab: Lab) -> Visitor:
    """A user whose requests enter at m1."""
    return Visitor(lab, team.give_route(lab, "m1"), "abe", "--role=admin")


def leader_of(lab: Lab, asked: str) -> str:
    listed = lab.nodes[asked].flota("node", "ls", "--format", "{{.ManagerStatus}} {{.Hostname}}", check=False)
    return "".join(re.findall(r"Leader (\w+)", listed))


def test_the_button_and_the_webhook_use_the_services_login_and_report_a_failing_registry(
    lab: Lab, admin: Visitor, tmp_path: Path
) -> None:
    m1, registry = lab.nodes["m1"], Registry(tmp_path / "registry", auth=True)

    def release(number: int) -> str:
        # This second process writes to the storage of the one that runs on m1.
        registry.start()
        try:
            return registry.push(MadeImage([tar([("number", str(number).encode())])], {"Cmd": ["x"]}), "shop/web:1")
        finally:
            registry.stop()

    def digest() -> str:
        image = m1.flota("service", "inspect", "--format", "{{.Spec.TaskTemplate.ContainerSpec.Image}}", "web")
        return image.strip().partition("@")[2]

    def nft(rules: str) -> None:
        subprocess.run(["nsenter", f"--target={m1.pid}", "--net", "nft", rules], check=True)

    assert leader_of(lab, "m1") == "m1", "only m1 reaches the registry"
    first = release(1)
    with registry.serving(m1.pid):
        # The login is in a configuration that the dashboard does not read.
        auths = {registry.address: {"username": USER, "password": PASSWORD}}
        (tmp_path / "config.json").write_text(json.dumps({"auths": auths}))
        create = ["flota", "service", "create", "-d", "--name=web", "--replicas=0", "--with-registry-auth"]
        m1.exec(["env", f"DOCKER_CONFIG={tmp_path}", *create, f"{registry.address}/shop/web:1"])
        admin.sees("/services/web", "Create a webhook")
        (hook,) = re.findall(r"/hooks/[\w-]+", admin.press("/services/web", "Create a webhook"))
        admin.sees("/services/web", "Replace the webhook")

        second = release(2)
        rule = f"tcp dport {registry.address.partition(':')[2]} reject with tcp reset"
        nft(f"table inet wall {{ chain input {{ type filter hook input priority 0; {rule}; }}; }}")
        said = admin.press("/services/web", "Update image")
        assert re.search(r"Nothing was changed: image \S+ could not be accessed on a registry \(", said), said
        answer = json.loads(admin.request(hook, {}))
        assert (answer["updated"], "could not be accessed" in answer["error"], digest()) == (False, True, first)
        # The registry hangs: it accepts a connection, and its answers are lost.
        rule = f"tcp sport {registry.address.partition(':')[2]} tcp flags psh drop"
        nft(f"flush chain inet wall input; add rule inet wall input {rule}")
        answer = json.loads(admin.request(hook, {}))
        assert (answer["updated"], "could not be accessed" in answer["error"], digest()) == (False, True, first)
        nft("delete table inet wall")
        assert "web is updated to the newest image" in admin.press("/services/web", "Update image")
        assert digest() == second

        third = release(3)
        assert [json.loads(admin.request(hook, {})) for _ in range(2)] == [{"updated": True}, {"updated": False}]
        assert digest() == third


def test_a_session_and_a_restore_outlast_a_change_of_leader(lab: Lab, admin: Visitor, tmp_path: Path) -> None:
    require("restic")
    m1, nas, signals = lab.nodes["m1"], tmp_path / "nas", tmp_path / "signals"
    nas.mkdir()
    signals.mkdir()
    m1.exec(["flota", "secret", "create", "password", "-"], input="a long password")
    m1.flota("backup", "target", "create", "--password-secret=password", "--swarm-backup=none", "nas", str(nas))
    # The task stops only when the test lets it, so the leader changes between the download and the swap.
    script = "trap 'touch /signals/stopping' TERM; until rm /signals/may-stop 2>/dev/null; do sleep 0.2; done"
    mounts = ("--mount=src=data,dst=/data", f"--mount=type=bind,src={signals},dst=/signals")
    m1.flota("service", "create", "--name=db", "--stop-grace-period=10m", "--constraint=node.hostname==m1", *mounts,
             "--update-monitor=1s", "busybox:latest", "sh", "-c", script)  # fmt: skip
    m1.flota("exec", "db", "touch", "/data/earlier")
    m1.flota("volume", "backup", "create", "--to", "nas", "data")
    m1.flota("exec", "db", "touch", "/data/later")

    lab.partition(["m1"], ["m2", "m3"])
    wait_until(lambda: leader_of(lab, "m2") in ("m2", "m3"), "another manager leads")
    lab.heal()
    leader = wait_until(lambda: leader_of(lab, "m1").replace("m1", ""), "m1 follows it")
    form = admin.link(admin.link("/resources/volumes", "Restore"), "Restore")
    assert "Restoring backup" in admin.press(form, "Replace the data", name="data")
    wait_until((signals / "stopping").exists, "the restore stops the task")
    lab.kill(leader)
    wait_until(lambda: leader_of(lab, "m1") not in ("", leader), "the next manager leads")
    (signals / "may-stop").touch()

    wait_until(lambda: m1.flota("exec", "db", "ls", "/data", check=False).split() == ["earlier"], "it is restored")
    admin.sees("/resources/volumes", r"data\.replaced-\d")
    assert "db is scaled to 1" in admin.press("/services/db", "Scale", replicas="1")
