"""A replacement task without a health check is RUNNING once it listens on its predecessor's ports."""

import asyncio
import math

import pytest

from flota.specs.networks.listening_ports import LONG_TIMEOUT, SHORT_TIMEOUT, UDP
from flota.v1.objects_pb2 import Task
from flota.v1.process_pb2 import PreparedTask
from flota.v1.types_pb2 import HealthConfig, Mount, TaskState, TaskStatus
from flota.worker.runtime.container import Phase
from flota.worker.tasks.readiness.awaited_ports import awaited_ports
from tests.unit.worker.node import Life, Node, found, task, virtual
from tests.unit.worker.tasks.support import new_version, replacement


@pytest.mark.parametrize(
    ("new", "opens", "awaited", "starts_at"),
    [
        pytest.param(replacement([80], [80]), {4: 80}, "port 80", 4, id="published"),
        pytest.param(replacement([80], routed=[80]), {4: 80}, "port 80", 4, id="routed"),
        pytest.param(replacement([80, 90], [80]), {1: 90, 4: 80}, "port 80", 4, id="another port opens first"),
        pytest.param(replacement([80, 90], [80, 90]), {1: 90, 4: 80}, "ports 80, 90", 4, id="two ports"),
        pytest.param(replacement([80], [80, 443]), {4: 80}, "port 80", 4, id="a published port was never used"),
        pytest.param(replacement([80], [80]), {100: 80}, "port 80", 100, id="slower than a minute"),
        pytest.param(replacement([80], [8080]), {4: 8080}, "a TCP port", 4, id="changed target port"),
        pytest.param(replacement([5432]), {4: 5433}, "a TCP port", 4, id="nothing published"),
    ],
)
@virtual
async def test_a_replacement_starts_when_it_listens(
    new: Task, opens: dict[int, int], awaited: str, starts_at: float
) -> None:
    node = Node()
    for delay, port in opens.items():
        asyncio.get_running_loop().call_later(delay, node.listening.add, port)
    one = Life(node, new)
    await asyncio.sleep(0.5)
    assert one.controller.status.message == f"waiting until it listens on {awaited}"
    when, _, error = await one.until("RUNNING")
    assert starts_at <= when <= starts_at + 0.5
    assert (error, one.controller.status.container.listening_ports) == ("", sorted(opens.values()))


@pytest.mark.parametrize(
    ("new", "listening", "missing", "limit"),
    [
        (replacement([5432]), set(), "a TCP port", SHORT_TIMEOUT),
        (replacement([80, 90], [80, 90]), {80}, "port 90", SHORT_TIMEOUT),
        (replacement([80], [80]), {8080}, "port 80", LONG_TIMEOUT),
        (replacement([80], [80]), set(), "port 80", LONG_TIMEOUT),
    ],
)
@virtual
async def test_a_version_that_no_longer_listens_starts_with_a_warning(
    new: Task, listening: set[int], missing: str, limit: float
) -> None:
    one = Life(Node(listening=listening), new)
    await asyncio.sleep(20)
    assert one.controller.status.error.startswith(f"waiting until it listens on {missing}; it listens on ")
    when, _, error = await one.until("RUNNING")
    assert limit <= when <= limit + 0.5
    assert error.startswith(f"did not listen on {missing} within {limit:g} s, unlike the task that it replaced")
    assert one.controller.status.container.listen_timed_out


@pytest.mark.parametrize("reason", ["no report", "job", "health check", "no sock_diag"])
@virtual
async def test_a_task_does_not_wait_for_ports_if_the_check_does_not_apply(reason: str) -> None:
    node, new = Node(), replacement([] if reason == "no report" else [80], [80])
    if reason == "job":
        new.job_iteration.index = 1
    elif reason == "health check":
        new.ClearField("endpoint")
        new.spec.container.healthcheck.CopyFrom(HealthConfig(test=["CMD", "true"]))
        new.replaces_running = True
    elif reason == "no sock_diag":
        node.failures["listening_ports"] = [FileNotFoundError()]
    when, _, error = await Life(node, new).until("RUNNING")
    assert (when < 1, error) == (True, "")


@virtual
async def test_a_crash_ends_the_wait() -> None:
    node = Node()
    one = Life(node, replacement([80], [80]))
    asyncio.get_running_loop().call_later(3, node.end, one.controller.id, 1)
    assert await one.until("FAILED") == (3.0, "FAILED", "task: non-zero exit (1)")
    assert "RUNNING" not in one.states


@virtual
async def test_ports_are_reported_when_they_open_or_close_and_outlast_the_program() -> None:
    node = Node()
    one = Life(node, task())
    await one.until("RUNNING")
    started, reports = one.controller.status.timestamp, len(one.seen)
    await asyncio.sleep(10)
    node.listening.add(80)
    await asyncio.sleep(3)
    assert (one.controller.status.container.listening_ports, one.controller.status.timestamp) == ([80], started)
    node.listening.clear()
    await asyncio.sleep(3600)
    polls = node.polls
    await asyncio.sleep(3600)
    assert (len(one.seen), node.polls - polls < 5) == (reports + 2, True)
    node.end(one.controller.id, 1)
    await one.until("FAILED")
    assert one.controller.status.container.listening_ports == [80]


@virtual
async def test_a_restarted_worker_keeps_waiting_without_repeating_post_start() -> None:
    node, new = Node(), replacement([80], [80])
    new.spec.container.post_start.add(command=["true"])
    node.take(new.id)
    status = TaskStatus(state=TaskState.TASK_STATE_STARTING, message="waiting until it listens on port 80")
    one = Life(node, new, status, PreparedTask(post_start_done=True), found(Phase.RUNNING))
    asyncio.get_running_loop().call_later(4, node.listening.add, 80)
    assert (await one.until("RUNNING"))[0] >= 4
    assert node.notes == []


@pytest.mark.parametrize(
    ("awaited", "published", "listening", "seconds"),
    [
        ([4369, 5672], [], {4369}, 60),
        ([80, 90], [80], {80}, 60),
        ([80, 90], [80, 90], {80}, 60),
        ([80, 90], [80], {90}, math.inf),
        ([90], [80], set(), 60),
        ([80], [80], {3000}, math.inf),
        ([80], [80], {80}, 0),
        ([3000], [80], {80}, 0),
    ],
)
def test_how_long_a_new_version_waits(awaited, published, listening, seconds) -> None:
    new = new_version(awaited, published)
    assert (
        awaited_ports(new).is_awaited(listening, is_checked=False)
        and awaited_ports(new).timeout(listening, set(), is_checked=False)
    ) == seconds


@pytest.mark.parametrize("has_check", [False, True])
@virtual
async def test_a_version_that_binds_to_loopback_keeps_waiting(has_check: bool) -> None:
    node, new = Node(on_loopback=[80]), new_version([80], [80])
    if has_check:
        new.spec.container.healthcheck.CopyFrom(HealthConfig(test=["CMD", "true"], interval={"seconds": 1}))
    life = Life(node, new)
    await asyncio.sleep(SHORT_TIMEOUT + 3)
    assert life.controller.status.container.awaits_ports
    assert life.controller.status.error.endswith("has bound port 80 to loopback instead of 0.0.0.0")
    node.listening.add(80)
    _, _, error = await life.until("RUNNING")
    assert (error, life.controller.status.container.listen_timed_out) == ("", False)


def test_an_explicit_deadline_extends_the_wait_of_a_known_version() -> None:
    new = replacement([80], [80])
    new.listen_deadline = 1800
    assert awaited_ports(new).timeout(set(), set(), is_checked=False) == 1800


def test_a_healthy_task_may_stay_passive_beside_its_predecessor() -> None:
    new = new_version([80], [80])
    assert awaited_ports(new).timeout(set(), set(), is_checked=True) == math.inf
    new.on_trial = True
    assert awaited_ports(new).timeout(set(), set(), is_checked=False) == math.inf
    assert [awaited_ports(new).timeout(ports, set(), is_checked=True) for ports in (set(), {3000})] == [60, math.inf]


@virtual
async def test_a_member_of_a_quorum_is_awaited_longer_and_reports_a_late_port_at_once() -> None:
    node, member = Node(), replacement([4369])
    member.slot = 1
    member.spec.container.mounts.add(type=Mount.TYPE_VOLUME, source="data-{{.Task.Slot}}", target="/data")
    asyncio.get_running_loop().call_later(100, node.listening.add, 4369)
    life = Life(node, member)
    await asyncio.sleep(99)
    assert life.controller.status.state == TaskState.TASK_STATE_STARTING
    await asyncio.sleep(120)
    node.listening.add(5672)
    await asyncio.sleep(1.1)
    assert life.controller.status.container.listening_ports == [4369, 5672]


@virtual
async def test_a_slow_first_task_reports_its_published_port_at_once() -> None:
    node = Node()
    life = Life(node, replacement([], [80]))
    await asyncio.sleep(50)
    node.listening.add(80)
    await asyncio.sleep(0.6)
    assert life.controller.status.container.listening_ports == [80]


@virtual
async def test_a_published_udp_port_is_awaited_and_followed() -> None:
    node, new = Node(), task()
    new.MergeFrom(Task(awaited_ports=[UDP + 53], target_ports={"udp 53": 53}, must_listen=True))
    life = Life(node, new)
    await asyncio.sleep(5)
    assert life.controller.status.message == "waiting until it listens on port 53/udp"
    for listening, seconds in (({UDP + 53}, 1), (set(), 3600), ({UDP + 53}, 1.1)):
        node.listening = listening
        await asyncio.sleep(seconds)
        container = life.controller.status.container
        assert (container.listening_udp_ports, container.served_ports_closed) == ([53], not listening)


@pytest.mark.parametrize("targets", [{"udp 53": 53}, {"udp 53": 53, "tcp 80": 80}])
@virtual
async def test_a_udp_port_does_not_count_beside_tcp_ports(targets) -> None:
    node, new = Node(listening={UDP + 53}), new_version([80], [])
    new.target_ports.update(targets)
    life = Life(node, new)
    asyncio.get_running_loop().call_later(4, node.listening.add, 80)
    assert (await life.until("RUNNING"))[0] >= 4
    assert not life.controller.status.container.listening_udp_ports


@virtual
async def test_a_served_port_that_closes_remains_a_port_of_the_service() -> None:
    node = Node(listening={80, 90})
    life = Life(node, new_version([80, 90], [80]))
    await life.until("RUNNING")
    node.listening.remove(80)
    await asyncio.sleep(2)
    container = life.controller.status.container
    assert (container.listening_ports, container.served_ports_closed) == ([80, 90], True)


@virtual
async def test_a_task_reports_the_served_ports_that_accept_ipv4() -> None:
    life = Life(Node(listening={80, 90, 9100}, ipv6_only={90}), replacement([80, 90], [80, 90]))
    await life.until("RUNNING")
    assert life.controller.status.container.ipv4_ports == [80]


@virtual
async def test_a_waiting_task_names_a_port_that_it_has_bound_only_to_ipv6() -> None:
    life = Life(Node(on_loopback={80}, ipv6_only={80}), replacement([80], [80]))
    await asyncio.sleep(15)
    assert life.controller.status.error.endswith("no port, and has bound port 80 only to IPv6 instead of 0.0.0.0")


@pytest.mark.parametrize("on_loopback", [{80}, {6060}, set()])
@virtual
async def test_a_wrong_address_is_reported_as_soon_as_the_wait_is(on_loopback: set[int]) -> None:
    life = Life(Node(on_loopback=on_loopback), replacement([80], [80]))
    while not life.controller.status.container.awaits_ports:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    error = life.controller.status.error
    assert error.endswith("to loopback instead of 0.0.0.0") if 80 in on_loopback else not error
