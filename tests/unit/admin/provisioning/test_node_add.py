"""The preflight checks of `flota node add` and `node rm --uninstall`. `make vm-test STORY=add` tests the rest.

In these tests, ssh is a script that returns prepared facts and records every other command.
"""

import json
import os
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from flota.admin.provisioning import adding, removing
from flota.admin.provisioning.addresses import candidates
from flota.admin.provisioning.facts import Facts, clock_offset
from flota.admin.provisioning.ssh import connected
from flota.client.connection import contexts
from flota.client.session import connect
from flota.v1.local_pb2 import Image
from flota.v1.objects_pb2 import Node
from flota.v1.types_pb2 import NodeState
from tests.unit.cli.conftest import Flota
from tests.unit.cli.daemon import Daemon
from tests.unit.debs import deb

SSH = """#!/bin/bash
[ "$1" != -O ] || exit 0
host=${@: -2:1}
[ -e "$HERE/$host" ] || { echo "ssh: connect to host $host port 22: No route to host" >&2; exit 255; }
[ ! -e "$HERE/$host.refuses" ] || { cat "$HERE/$host.refuses" >&2; exit 255; }
[ ! -e "$HERE/$host.forced" ] || { echo "Warning: Permanently added" >&2; cat "$HERE/$host.forced"; exit 142; }
echo "Welcome"; echo flota-output-begins
case "${@: -1}" in
  *"id -u"*) [ -e "$HERE/$host.sudo" ] && echo 1000 || echo 0; echo "192.0.2.9 1 192.0.2.1 22" ;;
  *"sudo -n"*) echo "sudo-rs: interactive authentication is required" >&2; exit 1 ;;
  *"date +%s") sed -n 's/^time //p' "$HERE/$host" ;;
  *"sh -s --"*) case "$(cat)" in
    *facts.sh*) cat "$HERE/$host" ;;
    *firewalls.sh*) echo ufw ;;
    *) echo "$host" >>"$HERE/changed"; exit 1 ;;
  esac ;;
  *) echo "$host" >>"$HERE/changed"; echo "no space left on device" >&2; exit 1 ;;
esac
"""


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    (tmp_path / "ssh").write_text(SSH)
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("HERE", str(tmp_path))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))

    def make(host: str, **changed: str) -> str:
        facts = {
            "time": str(int(time.time())), "hostname": host, "system": "debian 12", "system_name": "Debian 12",
            "systemd": "yes", "architecture": "amd64", "free": "9000000", "glibc": "2.36",
        }  # fmt: skip
        (tmp_path / host).write_text("".join(f"{name} {value}\n" for name, value in (facts | changed).items()))
        return f"root@{host}"

    return make


def member(node_id: str, state: str = "active") -> dict[str, str]:
    return {"member": "yes", "swarm": json.dumps({"LocalNodeState": state, "NodeID": node_id})}


def test_one_failed_preflight_check_leaves_all_machines_unchanged(machine, flota: Flota, tmp_path: Path) -> None:
    cases = {
        machine("a", system="fedora 42", system_name="Fedora 42", lacks="apt"): "it runs Fedora 42 without apt",
        machine("l", system_name="Ubuntu 22.04", glibc="2.35"): "it runs Ubuntu 22.04: Debian 12, Ubuntu 24.04 or",
        machine("b", architecture="riscv64"): "its architecture is riscv64",
        machine("c", architecture="arm64"): "it needs flota's package for arm64",
        machine("d", time=str(int(time.time()) + 3600)): "its clock is 3",
        machine("e", listens="tcp 0949"): "TCP port 2377, which a manager needs, is taken",
        machine("f", free="1024"): "its disk has 1MiB free",
        machine("g", hostname="good"): "its hostname good is also that of root@good",
        machine("h", **member("elsewhere")): "it is a node of another swarm",
        machine("i", **member("locked", "locked")): "it is in a swarm, in the state locked",
        machine("j", member="yes"): "it is a node of a swarm, but its daemon does not answer",
        machine("k", systemd=""): "it does not run systemd",
    }
    done = flota(
        "node", "add", "--init", "--manager", "--package", str(deb(tmp_path / "f.deb", "1")), machine("good"), *cases
    )
    *obstacles, last = [line for line in done.err.splitlines() if line.startswith("flota: ")]
    assert (done.status, last) == (1, "flota: no machine was changed")
    for line, (destination, words) in zip(obstacles, cases.items(), strict=True):
        assert line.startswith(f"flota: {destination}: {words}")
    assert not (tmp_path / "changed").exists()
    assert contexts.names() == []


def test_an_untried_derivative_is_accepted_with_warnings(machine, flota: Flota, tmp_path: Path) -> None:
    pi = machine("a", system="ubuntu 26.04", system_name="Ubuntu 26.04", glibc="2.43", lacks="memory")
    done = flota("node", "add", "--init", "--package", str(deb(tmp_path / "f.deb", "1")), pi)
    assert "checked a (Ubuntu 26.04, amd64)" in done.out
    assert "flota is untried on Ubuntu 26.04" in done.err
    assert "cgroup_enable=memory" in done.err


async def test_the_advice_of_a_forced_command_is_shown(machine, tmp_path: Path) -> None:
    (tmp_path / "a.forced").write_text("Please log in as ubuntu.\n\n")
    async with connected([machine("a")]) as (_, failures):
        assert failures == ["root@a: Please log in as ubuntu."]


def test_a_taken_tunnel_port_is_a_warning_in_a_private_network_too(machine, flota: Flota, tmp_path: Path) -> None:
    add = ("node", "add", "--init", "--package", str(deb(tmp_path / "f.deb", "1")))
    warning = "UDP port 51822 is taken: the tunnels between nodes need it"
    assert warning in flota(*add, machine("a", listens=f"udp {51822:04X}")).err
    assert warning not in flota(*add, machine("b", listens=f"tcp {51822:04X}")).err


def test_a_failed_installation_creates_no_swarm(machine, flota: Flota, tmp_path: Path) -> None:
    add = ("node", "add", "--init", "--package", str(deb(tmp_path / "f.deb", "1")), machine("a", listens="tcp 0050"))
    done = flota(*add, "root@off")
    assert done.err.splitlines()[0] == "flota: root@off: ssh: connect to host off port 22: No route to host"
    assert not (tmp_path / "changed").exists()
    done = flota(*add)
    assert "Warning: root@a: TCP port 80 is taken: routes need it" in done.err
    assert (done.status, done.err.splitlines()[-1]) == (1, "flota: root@a: no space left on device")
    assert contexts.names() == []
    contexts.save(contexts.Context("a", ("ssh://root@production",)))
    assert "context a exists, for other machines" in flota(*add).err
    # The machine was reinstalled, and the rest of its former swarm may still be running.
    contexts.save(contexts.Context("a", ("ssh://root@a", "ssh://root@production")))
    assert "context a exists, for other machines" in flota(*add).err


def test_a_duplicate_hostname_a_closed_port_or_a_missing_ip_version_fails_preflight(
    swarm: Daemon, machine, flota: Flota, tmp_path: Path
) -> None:
    file = str(deb(tmp_path / "f.deb", "1"))
    done = flota("node", "add", "--package", file, machine("a", hostname="m1"), machine("b"))
    assert "root@a: the swarm has a node m1 already" in done.err
    assert "root@b: it cannot connect to the manager at 10.0.0.1:2377" in done.err
    assert "    ufw allow proto tcp from any to any port 2377\n" in done.err
    done = flota("node", "add", "--package", file, machine("c", address="eth0 2001:db8::3"))
    assert "root@c: it has no IPv4 address, and the swarm uses IPv4" in done.err
    assert "firewall" not in done.err
    assert not (tmp_path / "changed").exists()


def test_a_colliding_subnet_is_named_before_the_installation(
    swarm: Daemon, machine, flota: Flota, tmp_path: Path
) -> None:
    assert flota("network", "create", "--subnet", "10.77.0.0/24", "back").status == 0
    colliding = machine("a", reaches="10.0.0.1 2377", range="10.77.0.9/16")
    done = flota("node", "add", "--package", str(deb(tmp_path / "f.deb", "1")), colliding)
    assert "Warning: root@a: subnet 10.77.0.0/24 of network back collides with 10.77.0.0/16" in done.err


def test_uninstall_refuses_a_machine_that_is_not_the_node(swarm: Daemon, machine, flota: Flota, tmp_path: Path) -> None:
    swarm.run(swarm.cluster.add_node("w1"))
    for facts in (member("another"), {}, {"hostname": "w1"}):
        done = flota("node", "rm", "--uninstall", "--force", "--ssh", machine("a", **facts), "w1")
        assert done.status == 1
        assert "is not this node" in done.err
    assert "m1 is the only manager" in flota("node", "rm", "--uninstall", "--ssh", "root@a", "m1").err
    assert flota("node", "ls", "--format", "{{.Availability}}").lines == ["Active", "Active"]
    assert not (tmp_path / "changed").exists()


def test_uninstall_changes_nothing_while_something_needs_the_node(
    swarm: Daemon, machine, flota: Flota, tmp_path: Path
) -> None:
    w1 = swarm.run(swarm.cluster.add_node("w1"))
    built, copied = (Image(id=f"sha256:{digit * 64}") for digit in "12")
    pulled = Image(id=f"sha256:{'3' * 64}", references=["nginx:1"], digests=[f"nginx@sha256:{'4' * 64}"])
    swarm.disks.images = {w1.id: [built, copied, pulled], swarm.cluster.own_id: [copied]}
    for name, *words in (
        ("db", "--constraint", "node.hostname==w1", "nginx:1"),
        ("web", f"web:1@{copied.id}"),
        ("stopped", "--replicas", "0", f"report:1@{built.id}"),
    ):
        assert flota("service", "create", "--detach", "--no-resolve-image", "--name", name, *words).status == 0
    for name in ("db", "web"):
        swarm.run(swarm.cluster.add_task(name, 1, "w1"))
    done = flota(
        "node", "rm", "--uninstall", "--ssh", machine("a", installed="1", container="c", **member(w1.id)), "w1"
    )
    assert done.status == 1
    for words in ("may run service db:", "has image report:1:", "containers without a service (1)"):
        assert words in done.err
    assert flota("node", "ls", "--format", "{{.Availability}}").lines == ["Active", "Active"]
    assert not (tmp_path / "changed").exists()


@pytest.mark.parametrize("project", ["shop", ""])
def test_uninstall_names_a_project_under_the_guard_and_goes_on(swarm: Daemon, machine, flota: Flota, project) -> None:
    swarm.run(swarm.cluster.add_node("w1", state=NodeState.NODE_STATE_DOWN))
    done = flota("node", "rm", "--uninstall", "--force", "--ssh", machine("w1", guarded=project), "w1")
    assert ("under flota's guard" in done.err, "removing flota" in done.out) == (bool(project), True), done.err


def test_uninstall_refuses_a_held_package_before_the_drain(
    swarm: Daemon, machine, flota: Flota, tmp_path: Path
) -> None:
    w1 = swarm.run(swarm.cluster.add_node("w1"))
    held = machine("a", installed="1", selection="hold", **member(w1.id))
    assert "apt-mark unhold flota" in flota("node", "rm", "--uninstall", "--force", "--ssh", held, "w1").err
    assert flota("node", "ls", "--format", "{{.Availability}}").lines == ["Active", "Active"]
    assert not (tmp_path / "changed").exists()


def test_init_adds_no_machine_to_a_swarm_with_other_nodes(
    swarm: Daemon, machine, flota: Flota, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flota.admin.provisioning.adding.connect", lambda address: connect(swarm.host))
    swarm.run(swarm.cluster.add_node("w1"))
    state = json.dumps({"LocalNodeState": "active", "NodeID": swarm.cluster.own_id, "ControlAvailable": True})
    machines = machine("a", swarm=state), machine("b", reaches="10.0.0.1 2377")
    done = flota("node", "add", "--init", "--package", str(deb(tmp_path / "f.deb", "1")), *machines)
    assert "root@a: it is a manager of a swarm already, with w1" in done.err
    assert not (tmp_path / "changed").exists()


@pytest.mark.parametrize("encrypts", [True, False])
async def test_the_first_machine_declines_encryption_only_on_request(encrypts: bool) -> None:
    first = Mock(run=AsyncMock(return_value=json.dumps({"NodeID": "n", "Address": "10.0.0.1:2377"})))
    wanted = adding.Wanted(["a"], advertise_address="10.0.0.1", encrypts=encrypts)
    await adding.init_swarm([adding.Candidate(first, is_manager=True)], wanted)
    assert ("--no-encrypt-networks" in first.run.call_args.args) != encrypts


def test_several_machines_cannot_share_an_advertise_address(machine, flota: Flota, tmp_path: Path) -> None:
    add = ("node", "add", "--init", "--package", str(deb(tmp_path / "f.deb", "1")), "--advertise-addr")
    machines = machine("a", interface="eth1"), machine("b", interface="eth1")
    assert "root@b: it has no interface a.example.com" in flota(*add, "a.example.com", *machines).err
    assert not (tmp_path / "changed").exists()
    assert "root@b: checked b" in flota(*add, "eth1", *machines).out


def test_a_new_machine_never_gets_its_package_from_a_worker(swarm: Daemon, machine, flota: Flota) -> None:
    swarm.run(swarm.cluster.add_node("w1"))
    swarm.upgrades.architectures = {"w1": "arm64"}
    done = flota("node", "add", "--manager", machine("a", architecture="arm64", reaches="10.0.0.1 2377"))
    assert "no package of flota 1.0 for arm64" in done.err
    assert swarm.upgrades.transfers == []


def test_each_package_is_built_once_and_a_newer_or_pip_installation_is_kept(
    machine, flota: Flota, made_packages: list[str]
) -> None:
    machines = (
        machine("a", architecture="arm64"),
        machine("b", architecture="arm64", installed="2.0", swarm='{"LocalNodeState": "inactive"}'),
        machine("newer", installed="4.0", swarm='{"LocalNodeState": "inactive"}'),
        machine("by-pip", swarm='{"LocalNodeState": "inactive"}'),
    )
    copied = [line.partition(" (")[0] for line in flota("node", "add", "--init", *machines).lines if "copying" in line]
    assert (made_packages, copied) == (["arm64"], ["root@a: copying flota 3.0", "root@b: copying flota 3.0"])


def test_a_package_for_another_architecture_is_built_only_if_cli_and_swarm_versions_match(
    swarm: Daemon, machine, flota: Flota, made_packages: list[str]
) -> None:
    add = ("node", "add", machine("a", architecture="arm64", reaches="10.0.0.1 2377"))
    assert "this command makes packages of flota 3.0" in flota(*add).err
    assert made_packages == []
    swarm.upgrades.running["m1"] = "3.0"
    assert "root@a: copying flota 3.0" in flota(*add).out


def test_host_key_errors_say_how_to_fix_them(machine, flota: Flota, tmp_path: Path) -> None:
    failed = "Host key verification failed.\r\n"
    (tmp_path / "a.refuses").write_text(failed)
    (tmp_path / "b.refuses").write_text(f"@ WARNING: REMOTE HOST IDENTIFICATION HAS CHANGED! @\r\n{failed}")
    unknown, changed, _ = flota("node", "add", "--init", f"{machine('a')}:2222", machine("b")).err.splitlines()
    assert "its host key is unknown: run ssh -p 2222 root@a true at a terminal" in unknown
    assert changed.endswith("its host key has changed: if the machine was reinstalled, run ssh-keygen -R b")


async def test_the_sudo_password_is_not_requested_if_the_command_would_fail_anyway(
    machine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    prompts = []
    monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda: True))
    monkeypatch.setattr("getpass.getpass", lambda prompt: prompts.append(prompt) or "secret")
    (tmp_path / "b.sudo").touch()
    second = machine("b")
    async with connected([second, "root@off"]):
        assert prompts == []
    async with connected([second]):
        assert prompts == ["root@b: password for sudo: "]


def test_the_ip_version_is_chosen_from_the_addresses_of_all_machines(machine, flota: Flota, tmp_path: Path) -> None:
    both = Facts(
        ssh_address="2001:db8::1",
        addresses=[("docker0", "172.17.0.1"), ("eth0", "2001:db8::7"), ("eth0", "2001:db8::1"), ("eth0", "192.0.2.1")],
        default_routes=frozenset({("eth0", 4)}),
    )
    four, six = (Facts(addresses=[("eth0", address)]) for address in ("192.0.2.2", "2001:db8::2"))
    assert candidates([both]) == candidates([both, Facts()]) == ["192.0.2.1", "2001:db8::1"]
    assert candidates([both, four]) == ["192.0.2.1"]
    assert candidates([replace(both, ssh_address="192.0.2.1"), six]) == ["2001:db8::7"]
    assert candidates([replace(both, ssh_address="127.0.0.1")]) == ["192.0.2.1"]
    machines = machine("a", address="eth0 192.0.2.1"), machine("b", address="eth0 2001:db8::2")
    done = flota("node", "add", "--init", "--package", str(deb(tmp_path / "f.deb", "1")), *machines)
    assert "root@b: it has only IPv6, and root@a only IPv4" in done.err
    assert not (tmp_path / "changed").exists()


@pytest.mark.parametrize(
    "words",
    [
        ["add", "--", "-oProxyCommand=x"],
        ["add", "root@a:99999"],
        ["add", "--advertise-addr", "192.0.2.1", "a", "b"],
        ["add", "--context-name", "x", "a"],
        ["add", "--no-encrypt-networks", "a"],
        ["add", "--init", "--default-addr-pool", "10.0.0.1/8", "a"],
        ["rm", "--ssh", "a", "w1"],
    ],
)
def test_invalid_arguments_are_a_one_line_error(machine, flota: Flota, words: list[str]) -> None:
    done = flota("node", *words)
    assert (done.status, len(done.err.splitlines())) == (125, 1)


def test_a_slow_connection_does_not_count_as_clock_offset() -> None:
    assert [clock_offset(theirs, 100.5, 130.0) for theirs in (100, 130, 200, 39)] == [0, 0, 70, -60.5]


async def test_uninstall_follows_services_that_the_drain_stops_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    session, node, change, wait = MagicMock(), Node(id="w1"), AsyncMock(), AsyncMock()
    node.status.state = NodeState.NODE_STATE_READY
    monkeypatch.setattr(removing, "change", change)
    monkeypatch.setattr(removing, "services_on", AsyncMock(side_effect=lambda *_: set() if change.called else {"web"}))
    monkeypatch.setattr(removing, "wait_until_empty", wait)
    await removing._drain(session, node)
    wait.assert_awaited_once_with(session, node, {"web"}, None)
