"""`doctor` fails during a fault and names its cause and remedy. It passes when there is no fault."""

import re
import shutil
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from flota.lab import Lab, LabNode
from tests.cluster.daemon.addresses import answers, serve
from tests.cluster.mesh.sites import SERVER, faults, on_the_wire
from tests.cluster.waiting import wait_until
from tests.examples import soak
from tests.needs import TOOLS

pytestmark = pytest.mark.slow
type MakeLab = Callable[..., Lab]


def names(node: LabNode, cause: str, remedy: str) -> None:
    """Wait until `doctor` reports the cause and the remedy. It must fail on every poll."""

    def check() -> bool:
        print(said := faults(node, "doctor"))
        assert said, f"doctor on {node.name} finds no fault"
        return bool(re.search(f"{cause}.* → .*{remedy}", said))

    wait_until(check, f"doctor on {node.name} names it", step=2)


def block(node: LabNode, rule: str) -> None:
    chain = "add chain inet wall in { type filter hook prerouting priority -300; }"
    node.exec(["nft", f"add table inet wall; {chain}; add rule inet wall in {rule} drop"])


def unblock(node: LabNode) -> None:
    node.exec(["nft", "delete table inet wall"])


def test_doctor_reports_a_manager_with_a_rolled_back_disk_and_a_lost_quorum(make_lab: MakeLab, tmp_path: Path) -> None:
    lab = make_lab(3, 0)
    m1, m2, m3 = lab.nodes.values()
    raft = m3.disk / "flota/raft"
    shutil.copytree(raft, tmp_path / "raft")
    m1.exec(["flota", "config", "create", "lost", "-"], input="1")
    wait_until(lambda: "lost" in m3.flota("--consistency", "stale", "config", "ls"), "m3 has the config")
    lab.kill("m3")
    shutil.rmtree(raft)
    shutil.copytree(tmp_path / "raft", raft)
    block(m1, f"ip daddr {m1.address} ip saddr {m3.address} tcp sport 2377")
    block(m2, f"ip daddr {m2.address} ip saddr {m3.address} tcp sport 2377")
    lab.start("m3")
    names(m1, "manager m3 is unreachable", "2377/tcp")
    unblock(m1)
    unblock(m2)
    wait_until(lambda: not faults(m1, "doctor"), "all is well", step=2)
    assert "lost" in m3.flota("--consistency", "stale", "config", "ls")

    lab.kill("m2")
    lab.kill("m3")
    names(m1, "quorum", "start the managers that are down")


def test_doctor_reports_a_slow_start_and_the_loss_of_the_only_manager(make_lab: MakeLab, tmp_path: Path) -> None:
    lab = make_lab(1, 1)
    m1, w1 = lab.nodes.values()
    python, started, gate = tmp_path / "bin/python", tmp_path / "started", tmp_path / "gate"
    python.parent.mkdir()
    m1.exec(["mkfifo", str(gate)])
    hold = f'case "$*" in *--state-dir*) touch {started}; cat {gate} ;; esac'
    python.write_text(f'#!/bin/sh\n{hold}\nexec {sys.executable} "$@"\n')
    python.chmod(0o755)
    (tmp_path / "bin/flota").symlink_to(Path(sys.prefix) / "bin/flota")
    with ThreadPoolExecutor() as pool:
        upgrading = pool.submit(lab.upgrade, "w1", tmp_path)
        wait_until(started.exists, "the daemon is held")
        try:
            names(w1, "daemon", "flota daemon")
            # A node without tasks announces no restart, so it is down after three heartbeats.
            names(m1, "w1", "(flota node ls|run flota doctor there)")
        finally:
            gate.write_text("")
        upgrading.result()
    wait_until(lambda: not faults(m1, "doctor"), "all is well", step=2)

    lab.kill("m1")
    names(w1, "2377 cannot be reached", "does it run")
    names(w1, "no session with a manager", "--force-new-cluster")


def test_doctor_reports_a_firewall_that_drops_tunnels_behind_nat(make_lab: MakeLab) -> None:
    lab = make_lab(1, 1, swarm=False, sites=["nat=m1", "nat=w1"])
    m1, w1 = lab.nodes.values()
    block(w1, "udp dport 51822")
    m1.flota("swarm", "init", "--advertise-addr", m1.address)
    token = m1.flota("swarm", "join-token", "-q", "worker").strip()
    w1.flota("swarm", "join", "--advertise-addr", w1.address, "--token", token, m1.address)
    serve(m1, w1)
    for node in (m1, w1):
        names(node, "nothing passes the tunnel", "let UDP 51822 through")
    unblock(w1)
    wait_until(lambda: answers(m1, m1.local_address) and not faults(m1, "doctor"), "all is well", step=2)


@pytest.mark.needs("haproxy")
def test_doctor_probes_the_reverse_proxy_and_reports_udp_ports_as_untested(
    make_lab: MakeLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(Path(TOOLS["haproxy"]).parent), prepend=":")
    m1, w1 = make_lab(1, 1).nodes.values()
    m1.flota("service", "create", "-q", "--name", "web", "--route", "shop.example.com", *SERVER)

    def wait_for_verdict(verdict):
        wait_until(lambda: m1.flota("network", "doctor", check=False).endswith(f"{verdict}\n"), verdict, 120, step=2)

    wait_for_verdict("All is well.")
    block(w1, "tcp dport 443")
    for node in (m1, w1):
        names(node, "port 443 of the front door on w1 does not answer m1", "let TCP 443 through")
    unblock(w1)
    m1.flota("service", "update", "-q", "--publish-add", "5353:53/udp", "web")
    # The problems that the firewall has caused stay listed until the nodes' probes succeed again.
    wait_for_verdict("No fault found, but not everything was tried.")
    assert "not tried: 5353 of web (UDP)" in w1.flota("doctor", check=False)


@pytest.mark.parametrize("updates", [3, *soak([30])])
def test_lost_handshakes_and_task_churn_are_not_reported_as_faults(make_lab: MakeLab, updates: int) -> None:
    # The tunnels between nodes would hide the handshakes of encrypted networks from the switch.
    lab = make_lab(1, 1, encrypts=False)
    # Drop the first two handshake responses, as if both ends had initiated simultaneously twice.
    lose = "udp dport 51820-51821 @th,64,8 2 numgen inc mod 1000 < 2 drop"
    on_the_wire(lab, f"table bridge lossy {{ chain forward {{ type filter hook forward priority 0; {lose}; }}; }}")
    m1 = lab.nodes["m1"]
    said = m1.flota("network", "doctor")
    assert said.endswith("All is well.\n"), said
    on_the_wire(lab, "delete table bridge lossy")

    quick = ("--stop-signal", "KILL", "--update-monitor", "0s", "--update-order", "start-first")
    m1.flota("service", "create", "-q", "--name", "web", "--replicas", "2", "-p", "8080:80", *quick, *SERVER)
    for _ in range(updates):
        m1.flota("service", "update", "-d", "--force", "web")
        assert not faults(m1, "network", "doctor")
