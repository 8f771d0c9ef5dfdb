"""The cluster's floating address moves to another node when its node is lost."""

import json
import socket
import time
from collections.abc import Callable, Iterator
from ipaddress import ip_interface

import pytest

from flota.lab import Lab
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until

pytestmark = pytest.mark.timeout(300)


@pytest.fixture
def swarm(make_lab: Callable[..., Lab]) -> Iterator[LabSwarm]:
    """One manager and two workers."""
    with LabSwarm(make_lab(1, 2)) as swarm:
        yield swarm


def on(swarm: LabSwarm, name: str) -> set[str]:
    """A node's own addresses, with prefix length."""
    links = json.loads(swarm.lab.nodes[name].exec(["ip", "-json", "address"]).stdout)
    return {f"{one['local']}/{one['prefixlen']}" for link in links for one in link["addr_info"] if "local" in one}


def answers(address: str) -> bool:
    """Whether a machine responds at the address, even with a connection refusal."""
    try:
        socket.create_connection((address, 9), timeout=0.2).close()
    except ConnectionRefusedError:
        return True
    except OSError:
        return False
    return True


def page(address: str) -> bool:
    """Whether the service responds at the address."""
    try:
        with socket.create_connection((address, 8080), timeout=5) as connection:
            connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
            return connection.recv(100).startswith(b"HTTP/1.")
    except OSError:
        return False


def test_the_floating_address_moves_when_its_node_is_lost(
    swarm: LabSwarm, record_property: Callable[..., None]
) -> None:
    lab, m1 = swarm.lab, swarm.lab.nodes["m1"]
    own = next(ip_interface(one) for one in on(swarm, "m1") if one.startswith(f"{m1.address}/"))
    ip = str(own.network.broadcast_address - 9)
    m1.flota("node", "update", "--availability", "drain", "m1")
    refused = m1.flota("swarm", "update", "--floating-address", str(own), check=False)
    assert "Swarm updated" not in refused

    m1.flota("swarm", "update", "--floating-address", f"{ip}/{own.network.prefixlen}")
    wait_until(lambda: answers(ip), "the address answers")

    program = ("busybox", "httpd", "-f", "-p", "8080")
    m1.flota("service", "create", "--detach", "--name", "web", "--publish", "8080:8080", "busybox", *program)
    wait_until(lambda: page(ip), "published ports answer there")

    def holders() -> set[str]:
        return {name for name in ("w1", "w2") if lab.nodes[name].running and f"{ip}/32" in on(swarm, name)}

    (first,) = holders()
    second = "w2" if first == "w1" else "w1"
    assert ip in next(line for line in m1.flota("node", "ls").splitlines() if first in line)

    # The node loses its managers but stays reachable for clients, so it must release the address first.
    lab.partition([first], ["m1", second])
    began = time.monotonic()
    wait_until(lambda: f"{ip}/32" in on(swarm, second), "the other node has the address")
    record_property("seconds_until_elsewhere", time.monotonic() - began)
    assert holders() == {second}
    wait_until(lambda: answers(ip), "the address answers from there")
    lab.heal()
    wait_until(lambda: swarm.ready() == {"m1", "w1", "w2"}, "the node is back")

    (last,) = holders()
    lab.kill(last)
    began = time.monotonic()
    wait_until(lambda: answers(ip), "the address answers without its node")
    record_property("seconds_until_it_answers", time.monotonic() - began)
    assert holders() == {"w1", "w2"} - {last}
    m1.flota("swarm", "update", "--floating-address", "")
    wait_until(lambda: not holders(), "nobody has the address")


def test_the_floating_address_moves_when_the_leader_that_has_it_is_lost(
    make_lab: Callable[..., Lab], record_property: Callable[..., None]
) -> None:
    with LabSwarm(make_lab(3, 0)) as swarm:
        nodes = swarm.lab.nodes
        own = next(ip_interface(one) for one in on(swarm, "m1") if one.startswith(f"{nodes['m1'].address}/"))
        ip = str(own.network.broadcast_address - 9)

        def holds(name: str) -> bool:
            return f"{ip}/32" in on(swarm, name)

        # Drain the other nodes, so that the leader gets the address.
        leader = next(line.split()[0] for line in leaders(swarm))
        others = sorted(nodes.keys() - {leader})
        for name in others:
            nodes["m1"].flota("node", "update", "--availability", "drain", name)
        nodes["m1"].flota("swarm", "update", "--floating-address", f"{ip}/{own.network.prefixlen}")
        wait_until(lambda: holds(leader), "the leader has the address")
        for name in others:
            nodes["m1"].flota("node", "update", "--availability", "active", name)

        # The leader stays reachable for clients, so it must release the address before another node takes it.
        swarm.lab.partition([leader], others)
        began = time.monotonic()
        while not (taken := [name for name in others if holds(name)]):
            assert time.monotonic() - began < 60
        record_property("seconds_until_elsewhere", time.monotonic() - began)
        assert not holds(leader)
        assert len(taken) == 1
        wait_until(lambda: answers(ip), "the address answers from there")


def leaders(swarm: LabSwarm) -> list[str]:
    """Return the leader's line of `node ls`."""
    listed = swarm.lab.nodes["m1"].flota("node", "ls", "--format", "{{.Hostname}} {{.ManagerStatus}}")
    return [line for line in listed.splitlines() if "Leader" in line]
