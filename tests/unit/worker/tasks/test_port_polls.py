"""How often a task's ports are read, and what happens to its connections and names while it waits for them."""

import asyncio
from contextlib import nullcontext
from itertools import pairwise
from unittest.mock import AsyncMock, Mock

import pytest

from flota.worker.tasks.state_machine import RUNNING, STARTING
from tests.unit.worker.node import Life, Node, virtual
from tests.unit.worker.tasks.support import VOLUME, adopted, task_with
from tests.unit.worker.workers import settle

SERVER = {"target_ports": {"tcp 8080": 80}, "awaited_ports": [80], "must_listen": True}
NO_WAIT = {"declares_ports": True, "awaited_ports": [], "must_listen": False}
MEMBER = {"container": {"mounts": [VOLUME | {"source": "data{{.Task.Slot}}"}]}}


@pytest.mark.parametrize(
    ("fields", "state", "listening", "first", "pauses"),
    [
        pytest.param({}, RUNNING, set(), 0.5, {0: 0.5, 1: 1, 40: 10}, id="client"),
        pytest.param(SERVER, RUNNING, {80}, 0.1, {0: 1, 40: 10}, id="serving"),
        pytest.param(SERVER, RUNNING, {81}, 0.1, {0: 1, 40: 1}, id="served port is closed"),
        pytest.param(
            SERVER | {"must_listen": False}, RUNNING, set(), 0.1, {0: 0.1, 40: 0.5, 61: 18}, id="not listening yet"
        ),
        pytest.param({"target_ports": {"tcp 8080": 80}, "passive": True}, RUNNING, {81}, 0.1, {300: 10}, id="passive"),
        pytest.param({"target_ports": {"tcp 8080": 80}, "passive": True}, RUNNING, {80}, 0.1, {300: 75}, id="active"),
        pytest.param({"earlier_listeners": {"ports": [80]}}, RUNNING, set(), 0.5, {300: 10}, id="does not listen"),
        pytest.param({"earlier_listeners": {"ports": [80]}}, RUNNING, {80}, 0.5, {300: 75}, id="listens again"),
        pytest.param(MEMBER, RUNNING, {80}, 0.5, {40: 1, 300: 75}, id="member"),
        pytest.param(MEMBER | {"slot": 0}, RUNNING, {80}, 0.5, {40: 10}, id="global"),
        pytest.param(SERVER, STARTING, set(), 0, {0: 0.02, 2: 0.2, 20: 0.5}, id="starting"),
    ],
)
@virtual
async def test_polls_get_rarer_with_age_unless_a_port_is_expected(fields, state, listening, first, pauses):
    await settle()
    node, ages = Node(), []

    async def listening_ports(task, pids):
        ages.append(asyncio.get_running_loop().time() - 5)
        return listening

    node.listening_ports = listening_ports
    adopted(node, task_with(**fields), state=state)
    await asyncio.sleep(1.7 * max(pauses))
    assert ages[0] == pytest.approx(first)
    assert {age: next(end - start for start, end in pairwise(ages) if start >= age) for age in pauses} == pytest.approx(
        pauses, rel=0.25
    )


@pytest.mark.parametrize("holds", [False, True])
@virtual
async def test_a_slow_task_may_get_traffic_after_half_a_second_and_explains_its_wait_after_ten(holds):
    node = Node(on_loopback={99})
    node.holds_connections, node.hold_closed_ports = lambda task: holds, AsyncMock()
    life = Life(node, task_with(**SERVER))

    async def after(seconds):
        await asyncio.sleep(seconds)
        status = life.controller.status
        return status.container.awaits_ports, [held.args[1] for held in node.hold_closed_ports.mock_calls], status.error

    assert await after(0.4) == (False, [], "")
    assert await after(0.2) == (True, [True] * holds, "")
    node.listening, reports = {1, 2, 3, 4}, len(life.seen)
    assert await after(9) == (True, [True] * holds, "")
    assert (life.controller.status.container.listening_ports, len(life.seen)) == ([1, 2, 3, 4], reports + 1)
    assert (await after(1))[2].endswith("listens on ports 1, 2, 3, 4")
    node.listening, node.on_loopback = {1, 2, 3, 4, 5}, ()
    assert (await after(1))[2].endswith("listens on ports 1, 2, 3, 4, …")
    node.listening = {80}
    assert await after(1) == (False, [True, False] * holds, "")


@pytest.mark.parametrize(
    ("fields", "has_name", "is_polled"),
    [
        ({}, True, True),
        ({"kind": "KIND_CANARY"}, True, True),
        ({"job_iteration": {}}, True, False),
        ({"kind": "KIND_RUN"}, False, False),
        ({"service_id": ""}, False, False),
    ],
)
@virtual
async def test_only_tasks_that_serve_resolve_their_own_name_and_report_ports(fields, has_name, is_polled):
    node = Node()
    node.resolving_itself = Mock(return_value=nullcontext())
    life = Life(node, task_with(**fields))
    await settle()
    assert (node.resolving_itself.called, node.polls > 0) == (has_name, is_polled)
    await life.gone()
    assert asyncio.all_tasks() == {asyncio.current_task()}


@virtual
async def test_ports_of_the_worker_and_of_other_programs_on_the_host_are_not_the_tasks():
    node = Node()
    node.members = AsyncMock(return_value={7})
    node.listening_ports = AsyncMock(side_effect=lambda task, pids: {80, 61520} if pids == {7} else set())
    ports = [{"target_port": 80, "proxy_protocol": "PROXY_PROTOCOL_V2"}]
    life = Life(node, task_with(networks=[{"network_id": "host"}], endpoint={"spec": {"ports": ports}}))
    await settle()
    assert life.controller.status.container.listening_ports == [80]


@pytest.mark.parametrize("fields", [{}, NO_WAIT], ids=["auto", "changed to none meanwhile"])
@virtual
async def test_a_restarted_worker_releases_the_connections_that_its_predecessor_held(fields):
    node = Node(listening={80})
    node.hold_closed_ports, node.hold_inner_connections = AsyncMock(), AsyncMock()
    task = task_with(**SERVER | {"late_ports": {"9000": 5}} | fields)
    await adopted(node, task, state=STARTING, container={"pid": 7}).until("RUNNING")
    assert [held.args[1] for held in node.hold_closed_ports.mock_calls] == [False]
    assert [held.args[1] for held in node.hold_inner_connections.mock_calls] == [set()]


@virtual
async def test_a_new_task_that_awaits_no_port_changes_no_rule():
    node = Node()
    node.hold_closed_ports = node.hold_inner_connections = hold = AsyncMock()
    await Life(node, task_with(**SERVER | {"late_ports": {"9000": 5}} | NO_WAIT)).until("RUNNING")
    hold.assert_not_called()


@virtual
async def test_a_port_that_closes_is_no_longer_reported_while_the_served_port_is_open():
    node = Node(listening={80})
    life = adopted(node, task_with(**SERVER), container={"listening_ports": [80, 90]})
    await settle()
    assert life.controller.status.container.listening_ports == [80]


@virtual
async def test_a_slow_task_refuses_connections_only_after_they_could_move_to_a_ready_task():
    node = Node()
    node.holds_connections, node.hold_closed_ports = Mock(return_value=True), AsyncMock()
    Life(node, task_with(**SERVER))
    await asyncio.sleep(3)
    node.holds_connections.return_value = False
    for is_held in (True, False):
        await asyncio.sleep(4)
        assert node.hold_closed_ports.call_args.args[1] is is_held


@pytest.mark.parametrize(
    ("listening", "lead", "holds", "defers"),
    [
        # Connections that can wait do so for the application behind a front port.
        ({80}, 5, True, True),
        # After a crash they would be refused instead.
        ({80}, 5, False, False),
        # A port that the old task had from the start may have been dropped.
        ({80}, 0, True, False),
        # Peers that open their published port only after they have met reach each other at once.
        ({9000}, 5, True, False),
    ],
)
@virtual
async def test_a_front_port_gets_traffic_after_twice_its_usual_lead_at_the_latest(listening, lead, holds, defers):
    node = Node()
    node.holds_connections = lambda task: holds
    life = Life(node, task_with(**SERVER | {"awaited_ports": [80, 9000], "front_port_lead": lead}))
    await asyncio.sleep(20)
    node.listening = listening
    for seconds, expected in ((1, defers), (8, defers), (3, False)):
        await asyncio.sleep(seconds)
        assert life.controller.status.container.defers_traffic is expected


@pytest.mark.parametrize(
    ("first", "seconds", "lead"),
    [
        # The lead is the time from the front port to the unpublished one.
        (80, 8, 8),
        (9000, 8, 0),
        # A port that opens just after the wait may have needed traffic, and a much later one opens on demand.
        (80, 11, 5),
        (80, 40, 0),
    ],
)
@virtual
async def test_a_task_reports_the_lead_of_its_front_port(first, seconds, lead):
    node = Node(listening={first})
    node.holds_connections, node.inner_connections = lambda task: True, AsyncMock(return_value={9000})
    life = Life(node, task_with(**SERVER | {"awaited_ports": [80, 9000], "front_port_lead": 5}))
    await asyncio.sleep(seconds)
    node.listening = {80, 9000}
    await asyncio.sleep(1)
    assert life.controller.status.container.front_port_lead == pytest.approx(lead, abs=0.6)


@pytest.mark.parametrize(("connections", "lead"), [([set()], 0), ([{9000}], 3), ([{9000, 9100}], 9), ([OSError()], 9)])
@pytest.mark.parametrize("is_stopped", [False, True])
@virtual
async def test_only_a_late_port_to_which_the_task_connects_has_a_lead(connections, lead, is_stopped):
    node = Node(listening={80})
    life = Life(node, task_with(**SERVER | {"awaited_ports": [80, 9000, 9100]}))
    for seconds, port in ((3, 9000), (6, 9100)):
        await asyncio.sleep(seconds)
        node.listening.add(port)
    await asyncio.sleep(3600)
    node.inner_connections = AsyncMock(side_effect=connections * 9)
    if is_stopped:
        life.controller.end()
    await asyncio.sleep(1 if is_stopped else 59)
    assert life.controller.status.container.front_port_lead == pytest.approx(lead, abs=0.6)


@pytest.mark.parametrize(
    ("fields", "holds", "is_held"),
    [
        ({}, True, True),
        # Clients wait instead, and a script that waits for the application must not be slowed down.
        ({"front_port_lead": 5}, True, False),
        ({"declares_ports": True}, True, False),
        # Another task answers the clients.
        ({}, False, False),
    ],
)
@pytest.mark.parametrize("opens", [False, True])
@virtual
async def test_a_task_s_own_connections_wait_for_a_late_port_that_was_unused(fields, holds, is_held, opens):
    node, held = Node(), set()

    async def hold(task, ports, front_ports):
        assert front_ports == [80]
        held.clear()
        held.update(ports)

    node.holds_connections, node.hold_inner_connections = lambda task: holds, hold
    life = Life(node, task_with(**SERVER | {"awaited_ports": [80, 9000], "late_ports": {"9000": 5}} | fields))
    await asyncio.sleep(20)
    assert not held
    node.listening = {80}
    await asyncio.sleep(4)
    assert held == ({9000} if is_held else set())
    assert life.controller.status.container.defers_traffic is bool(fields)
    if opens:
        node.listening = {80, 9000}
    await asyncio.sleep(1 if opens else 8)
    assert not held


@pytest.mark.parametrize(
    ("waiting", "connected", "late", "lead"),
    [
        # The program has waited for its own check of the port, so the time says nothing about its start.
        ({9000}, set(), 5, 0),
        # Nothing has waited: the application has become slower.
        (set(), set(), 14, 0),
        # A client's request has waited for a slower application, for which the next clients wait in full.
        ({9000}, {9000}, 5, 14),
    ],
)
@virtual
async def test_a_held_connection_does_not_prolong_the_next_task_s_hold(waiting, connected, late, lead):
    node = Node(listening={80})
    node.holds_connections, node.inner_connections = lambda task: True, AsyncMock(return_value=connected)
    node.waiting_inner_connections = AsyncMock(return_value=waiting)
    life = Life(node, task_with(**SERVER | {"awaited_ports": [80, 9000], "late_ports": {"9000": 5}}))
    await asyncio.sleep(14)
    node.listening = {80, 9000}
    await asyncio.sleep(1)
    container = life.controller.status.container
    assert (container.late_ports["9000"], container.front_port_lead) == pytest.approx((late, lead), abs=0.6)


@pytest.mark.parametrize(
    ("closed_for", "end", "has_stopped"), [(0, "stop", True), (10, "", True), (10, "crash", False), (60, "crash", True)]
)
@virtual
async def test_a_program_has_stopped_listening_unless_it_closed_its_ports_to_exit(closed_for, end, has_stopped):
    node = Node(listening={80})
    life = Life(node, task_with())
    await asyncio.sleep(20)
    node.listening = set()
    await asyncio.sleep(closed_for)
    if end == "stop":
        life.controller.end()
    elif end == "crash":
        node.end(life.controller.id, 1)
    await asyncio.sleep(1)
    container = life.controller.status.container
    assert (container.listening_ports, container.stopped_listening) == ([80], has_stopped)


@pytest.mark.parametrize(("published", "state"), [({}, RUNNING), ({"tcp 8080": 80}, STARTING)])
@virtual
async def test_a_declared_port_on_loopback_counts_unless_it_is_published(published, state):
    life = Life(Node(on_loopback={80}), task_with(**SERVER | {"target_ports": published, "declares_ports": True}))
    await asyncio.sleep(1000)
    assert life.controller.status.state == state


@pytest.mark.parametrize(("listening", "defers"), [({80}, True), ({9000}, True), ({7000}, False)])
@virtual
async def test_a_task_that_lacks_a_declared_port_gets_no_clients(listening, defers):
    life = Life(Node(listening=listening), task_with(**SERVER | {"awaited_ports": [80, 9000], "declares_ports": True}))
    await asyncio.sleep(100)
    assert life.controller.status.container.defers_traffic is defers
