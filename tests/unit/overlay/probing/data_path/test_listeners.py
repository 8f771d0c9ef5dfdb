"""A node reports the tasks that do not accept connections on their target ports."""

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest

from flota.base import conditions
from flota.overlay.kernel.sock_diag import Listener
from flota.overlay.probing.data_path.listeners import ListenerCheck
from tests.unit.overlay.inputs import Here, a_peer
from tests.unit.overlay.testbed import (
    APP,
    INGRESS,
    changed,
    port,
    service,
    task,
)
from tests.unit.worker.node import virtual


class Checked(Here):
    """A node whose tasks all have these `listeners`. Its service has a route to port 81, and publishes port 80."""

    def __init__(self, listeners, *tasks):
        ports = [port(8080), port(1, "udp", target_port=1), port(2, mode="host", target_port=2)]
        super().__init__(INGRESS, service("web", INGRESS, ports=ports, routed_ports=[81]))
        self.model.complete, self.listeners, self.read, self.on_change = True, listeners, [], Mock()
        self.tasks |= {local.id: local for local in tasks or [task("web5", INGRESS, APP)]}
        self.check = ListenerCheck(Path(), self.wanted, self)
        self.running = asyncio.create_task(self.check.run(lambda: [*self.tasks, "detached"], self.on_change))

    async def quickly_inside(self, namespace, function):
        self.read.append(namespace.name)
        return {Listener(*end): is_full for end, is_full in self.listeners.items()}

    async def closed_after(self, seconds):
        await asyncio.sleep(seconds)
        assert not self.running.done()
        return self.check.closed_routed.get("web5"), self.check.closed_published.get("web5")


@pytest.mark.parametrize(
    ("address", "listening", "host_ports", "own_ports", "closed"),
    [
        ("0.0.0.0", [80, 81], [], {}, (None, None)),
        ("10.0.9.5", [80], [], {}, (81, None)),
        ("10.0.9.5", [81], [], {}, (None, 80)),
        ("10.0.1.5", [80, 81], [], {}, (81, 80)),
        ("10.0.1.5", [80, 81], [port(90, mode="host", target_port=90)], {}, (None, 90)),
        ("0.0.0.0", [], [], {"tcp 8080": 70}, (None, None)),
    ],
)
@virtual
async def test_a_closed_port_is_reported_from_its_third_check_until_the_task_is_gone(
    address, listening, host_ports, own_ports, closed
):
    node = Checked({(address, number): False for number in listening}, task("web5", INGRESS, APP, ports=host_ports))
    node.told(changed(a_peer("ingress", "web5", 1), target_ports=own_ports))
    assert [await node.closed_after(seconds) for seconds in (9, 2, 5)] == [(None, None), closed, closed]
    node.tasks.clear()
    assert (await node.closed_after(10), node.on_change.call_count) == ((None, None), 2 * any(closed))


@virtual
async def test_the_last_workers_results_hold_until_a_check_succeeds():
    node = Checked({("0.0.0.0", 80): False})
    node.check.restore({"web5": 81}, {"web5": 80})
    node.model.complete = False
    assert await node.closed_after(1) == (81, 80)
    node.model.complete = True
    assert await node.closed_after(5) == (81, None)


@pytest.mark.parametrize("full_port", [80, 99])
@virtual
async def test_only_a_lasting_full_queue_of_a_target_port_is_reported(full_port):
    node = Checked({("0.0.0.0", number): number == full_port for number in (80, 81, 99)})
    for seconds, is_reported in ((9, False), (2, full_port == 80)):
        await node.closed_after(seconds)
        assert bool(conditions.listed()) == is_reported


@pytest.mark.parametrize(("listening", "later_checks"), [([80, 81], 8), ([80], 16)])
@virtual
async def test_new_and_failing_tasks_are_checked_first_and_all_in_turn(listening, later_checks):
    node = Checked({("0.0.0.0", number): False for number in listening}, *(task(f"web{n}", INGRESS) for n in range(16)))
    await node.closed_after(11)
    assert (len(node.read), set(node.read[16:])) == (16 + 2 * later_checks, node.tasks.keys())
