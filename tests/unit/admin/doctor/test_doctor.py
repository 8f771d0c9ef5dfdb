"""`flota doctor`: findings for healthy and faulty machines and swarms."""

import asyncio
import datetime
import json
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from flota.admin.doctor import machine, swarm
from flota.admin.doctor.machine import Machine
from flota.admin.doctor.result import CheckResult
from flota.base.own_version import release
from flota.manager.cluster.bootstrap import first_identity
from flota.terminal.output import colours
from tests.unit.cli.conftest import Flota, on_terminal
from tests.unit.cli.daemon import Daemon

VERSIONS = {"crun": "crun version 1.8.1", "conmon": "conmon version 2.1.6", "nft": "nftables v1.0.6"}
TCP = "  sl  local_address rem_address   st\n   0: 00000000:0949 00000000:0000 0A 0\n"


def made_up(root: Path, broken: str = "", synchronised: bool = True, **files: str) -> Machine:
    """Return a healthy fake machine. Commands that contain `broken` fail, and `files` override its files."""
    usual = {
        "proc/sys/kernel/osrelease": "6.1.0\n",
        "proc/filesystems": "nodev\toverlay\n",
        "proc/sys/kernel/seccomp/actions_avail": "kill\n",
        "sys/module/apparmor/parameters/enabled": "Y\n",
        "sys/fs/cgroup/cgroup.controllers": "cpu memory pids io\n",
        "proc/meminfo": "MemTotal: 1000 kB\nMemAvailable: 500 kB\n",
    }
    for path, text in (usual | {name.replace("__", "/"): text for name, text in files.items()}).items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text)

    def run(command: Sequence[str]) -> tuple[int, str]:
        line = " ".join(command)
        return (1, "no") if broken and broken in line else (0, VERSIONS.get(command[0], ""))

    return Machine(root, root, run=run, synchronised=lambda: synchronised)


def wrong(findings: Sequence[CheckResult]) -> list[tuple[str, str, str]]:
    return [(each.verdict, each.area, each.what) for each in findings if each.verdict != "ok"]


def test_a_healthy_machine_has_no_findings(tmp_path: Path) -> None:
    found = [each for each in machine.checks(made_up(tmp_path)) if each.area != "disk"]
    assert wrong(found) == []
    assert {each.area for each in found} == {"versions", "kernel", "cgroups", "memory", "clock", "ports"}
    features = "overlayfs, seccomp, AppArmor, namespaces, bridges, veth, VXLAN, nftables, nftables' netdev family"
    assert f"6.1.0: {features}, packet redirection, packet logging, WireGuard" in [e.what for e in found]


@pytest.mark.parametrize(
    ("broken", "expected"),
    [
        ("crun --version", ("failure", "versions", "crun does not run")),
        ("vxlan", ("failure", "kernel", "VXLAN is missing")),
        ("add table inet", ("failure", "kernel", "nftables is missing")),
        ("add table netdev", ("warning", "kernel", "nftables' netdev family is missing")),
        ("mirred", ("warning", "kernel", "packet redirection is missing")),
        ("log group", ("warning", "kernel", "packet logging is missing")),
        ("wireguard", ("warning", "kernel", "WireGuard is missing")),
        (
            "apparmor_parser",
            ("warning", "kernel", "containers have no AppArmor profile: there is no apparmor_parser"),
        ),
    ],
)
def test_missing_programs_and_kernel_features_are_reported(
    tmp_path: Path, broken: str, expected: tuple[str, str, str]
) -> None:
    found = machine.checks(made_up(tmp_path, broken))
    assert [each for each in wrong(found) if each[1] != "disk"] == [expected]
    assert all(each.advice for each in found if each.verdict != "ok")


def test_a_kernel_without_apparmor_is_a_warning(tmp_path: Path) -> None:
    without = made_up(tmp_path, sys__module__apparmor__parameters__enabled="N\n")
    assert wrong(list(machine.kernel(without))) == [("warning", "kernel", "AppArmor is not enabled")]


def test_an_unloaded_apparmor_profile_is_a_warning(tmp_path: Path) -> None:
    for loaded, warnings in (("other (enforce)\n", 1), ("flota-default (enforce)\n", 0)):
        node = made_up(tmp_path, sys__kernel__security__apparmor__profiles=loaded)
        node.in_swarm = True
        assert len(wrong(list(machine.kernel(node)))) == warnings


def test_cgroup_memory_clock_and_port_problems_are_reported(tmp_path: Path) -> None:
    bad = made_up(
        tmp_path,
        synchronised=False,
        proc__net__tcp=TCP,
        sys__fs__cgroup__cgroup_controllers="",
        proc__meminfo="MemTotal: 1000 kB\nMemAvailable: 10 kB\n",
    )
    (tmp_path / "sys/fs/cgroup/cgroup.controllers").write_text("cpu pids")
    found = [each for each in wrong(machine.checks(bad)) if each[1] != "disk"]
    assert found[0] == ("failure", "cgroups", "version 2, without memory")
    assert found[1][:2] == ("warning", "memory")
    assert found[2][1] == "clock"
    assert found[2][2].endswith("not synchronized")
    assert found[3] == ("warning", "ports", "2377/tcp taken by another program")
    bad.in_swarm = True
    assert list(machine.ports(bad)) == []


def test_a_port_bound_by_the_local_worker_is_not_a_conflict(tmp_path: Path) -> None:
    listening = "header\n0: 00000000:246C 00000000:0000 0A 0 0 0 0 0 77\n"
    (tmp_path / "proc/3/fd").mkdir(parents=True)
    (tmp_path / "proc/3/fd/5").symlink_to("socket:[77]")
    for module, verdict in (("flota.worker", "ok"), ("http.server", "warning")):
        command = f"python\0-P\0-m\0{module}\0"
        here = made_up(tmp_path, proc__net__tcp=listening, proc__3__comm="python", proc__3__cmdline=command)
        assert [one.verdict for one in machine.ports(here)] == [verdict]


def test_cgroup_v1_is_a_warning_and_missing_controllers_a_failure(tmp_path: Path) -> None:
    old = made_up(tmp_path)
    (tmp_path / "sys/fs/cgroup/cgroup.controllers").unlink()
    assert wrong(list(machine.control_groups(old))) == [("failure", "cgroups", "version 1, without cpu, memory, pids")]
    for name in ("cpu", "memory", "pids"):
        (tmp_path / "sys/fs/cgroup" / name).mkdir()
    assert wrong(list(machine.control_groups(old))) == [("warning", "cgroups", "version 1")]


def test_an_expiring_or_invalid_certificate_is_reported(tmp_path: Path) -> None:
    identity, _ = first_identity()
    from flota.rpc.auth import x509_facts
    from flota.rpc.auth.identity import Identity

    Identity.store(tmp_path, identity.certificate_pem, identity.key_pem, identity.root_pem)
    mine = Identity(tmp_path).certificate
    begun, end = x509_facts.lifetime(mine)
    life = end - begun

    def verdict(now: datetime.datetime) -> str:
        (found,) = swarm.certificate(tmp_path, now)
        return found.verdict

    assert verdict(begun + life * 0.6) == "ok"
    assert verdict(begun + life * 0.95) == "warning"
    assert verdict(end + life) == verdict(mine.not_valid_before_utc - life) == "failure"
    assert verdict(begun - life) == "ok"
    assert list(swarm.certificate(tmp_path / "nowhere", end)) == []


def test_an_unreachable_manager_is_a_failure(unused_tcp_port: int) -> None:
    (found,) = asyncio.run(swarm.managers_reached([f"127.0.0.1:{unused_tcp_port}"]))
    assert (found.verdict, found.area) == ("failure", "managers")
    assert found.what.startswith(f"127.0.0.1:{unused_tcp_port} cannot be reached: ")


def test_doctor_checks_the_machine_the_daemon_and_the_swarm(
    swarm: Daemon, flota: Flota, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flota.cli.commands.doctor.Machine", lambda: made_up(tmp_path / "root"))
    swarm.local.info.state_directory = str(tmp_path)
    swarm.local.info.managers.clear()
    swarm.run(swarm.cluster.add_node("w1"))
    # The test's nodes have addresses in the subnet of ingress, which would be a failure.
    monkeypatch.setattr("flota.admin.doctor.subnets.subnets", lambda *_: [])
    flota("service", "create", "-d", "--name", "web", "busybox")
    done = flota("doctor")
    assert (done.status, done.err) == (0, ""), done.out
    assert "✓ versions  crun 1.8.1" in done.lines
    assert "i managers  the swarm has only one manager: if it fails, nothing can be changed" in done.lines
    assert "! services  service web has 0 of 1 replicas" in done.lines
    assert "            → flota service ps web" in done.lines
    assert done.lines[-1].endswith("warnings") or done.lines[-1].endswith("warning")
    assert "\x1b[" not in done.out
    rows = json.loads(flota("doctor", "--format", "json").out)
    assert {"area": "daemon", "verdict": "ok", "what": f"version {release()}, crun", "advice": ""} in rows
    assert flota("doctor", "--format", "yamll").status != 0


def test_doctor_fails_without_a_daemon(flota: Flota, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flota.cli.commands.doctor.Machine", lambda: made_up(tmp_path / "root"))
    done = flota("doctor")
    assert done.status == 1
    assert "✗ daemon    Cannot connect to the flota daemon" in done.out


def test_colours_are_used_only_on_terminals(swarm: Daemon, monkeypatch: pytest.MonkeyPatch) -> None:
    status, shown, _ = on_terminal(swarm, "doctor", NO_COLOR="", TERM="xterm")
    assert status in (0, 1)
    assert "\x1b[3" in shown
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    for no_color, term, expected in (("", "xterm", True), ("1", "xterm", False), ("", "dumb", False)):
        monkeypatch.setenv("NO_COLOR", no_color)
        monkeypatch.setenv("TERM", term)
        assert colours.wanted() is expected
