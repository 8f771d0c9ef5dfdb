"""Problems derived from the conditions that nodes report."""

import time
from copy import deepcopy

import pytest

from flota.base.conditions import STATE_DIRECTORY, Code
from flota.integrations.take_over_journal import LAST_COPY
from flota.manager.problems.evaluator import Evaluator
from flota.manager.problems.model import ADVICE, CRITICAL, WARNING, Undecided, View
from flota.v1.objects_pb2 import Node, NodeCondition, Service, Task
from flota.v1.types_pb2 import NodePressure, NodeState
from tests.unit.manager.control.cluster import ControlPlane
from tests.unit.manager.problems.support import found


class ReportingNodes(ControlPlane):
    async def report(self, hostname, *conditions, state=NodeState.NODE_STATE_READY, **fields):
        node = Node.FromString(self.node(hostname).SerializeToString())
        node.status.state = state
        node.description.conditions.extend(
            NodeCondition(code=c, subject=s, cause=why, **fields) for c, s, why in conditions
        )
        await self.put(node)

    async def loses(self, hostname, *others):
        await self.report(hostname, *((Code.PATH_LOSS, self.node(other).id, "why") for other in others))

    async def add_web(self):
        service = Service(id="web-id", spec={"annotations": {"name": "web"}, "replicated": {"replicas": 1}})
        await self.store.update(lambda tx: tx.create(service))
        return service.id

    async def graded(self):
        return [(one.code, one.name, one.severity) for one in await found(self.store, time.time(), *Code)]

    async def said(self):
        return sorted((one.code, one.text) for one in await found(self.store, time.time(), *Code))


@pytest.fixture
async def swarm():
    made = ReportingNodes()
    await made.begin()
    for name in ("w1", "w2", "w3"):
        await made.add_node(name)
    return made


@pytest.mark.parametrize("cause", [LAST_COPY, "take-over", "hand-back"])
async def test_a_deployed_stack_ends_an_unfinished_take_over_only_after_the_last_copy(swarm, cause):
    await swarm.report("w1", (Code.TAKE_OVER_UNFINISHED, "s", cause))
    assert ["project s is down" in text for _, text in await swarm.said()] == [True]
    service = Service(id="db", spec={"annotations": {"name": "s_db", "labels": {"com.docker.stack.namespace": "s"}}})
    await swarm.store.update(lambda tx: tx.create(service))
    assert ["outdated data" in text for _, text in await swarm.said()] == ([True] if cause == LAST_COPY else [])


async def test_the_largest_disk_user_is_named_only_while_the_disk_is_full(swarm):
    await swarm.report("w1", (Code.DISK_FULL, "volume data", "9GiB"))
    assert await swarm.said() == []
    node = deepcopy(swarm.node("w1"))
    node.description.pressures.append(NodePressure.NODE_PRESSURE_DISK)
    await swarm.put(node)
    text = "the disk of node w1 is nearly full: it gets no new tasks; volume data takes 9GiB"
    assert await swarm.said() == [("node-disk-full", text)]


@pytest.mark.parametrize("code", [code for code in Code if code not in (Code.DISK_FULL, Code.FILE_SYSTEM_FULL)])
async def test_every_condition_has_a_problem_with_its_code(swarm, code):
    owner = "" if code == Code.NAME_SERVER_DOWN else await swarm.add_web()
    await swarm.report("w1", (code, swarm.node("w2").id, "the {cause}"), service_id=owner)
    [(listed, text)] = await swarm.said()
    assert listed == code
    assert "w1" in text
    assert "the {cause}" in text


async def test_conditions_of_one_code_are_one_problem(swarm):
    await swarm.report("w1", *((Code.NETWORK_NOT_APPLIED, f"network {name}", "busy") for name in "abcd"))
    assert await swarm.said() == [
        ("network-not-applied", "node w1: cannot apply network a: busy; cannot apply network b: busy; and 2 more")
    ]


async def test_another_failing_component_begins_a_new_episode(swarm):
    episodes = []
    for subject in ("the dashboard", "saving the manager's snapshot"):
        await swarm.report("w1", (Code.COMPONENT_FAILING, subject, "why"))
        episodes += [one.episode for one in await found(swarm.store, time.time(), Code.COMPONENT_FAILING)]
    first, second = episodes
    assert first != second


async def test_a_code_of_a_newer_release_is_still_shown(swarm):
    await swarm.report("w1", ("fan-stopped", "fan 2", "0 rpm"))
    assert await swarm.said() == [("node-component-failing", "node w1: fan 2 (fan-stopped) keeps failing: 0 rpm")]


async def test_a_node_that_is_down_has_neither_conditions_nor_lossy_paths(swarm):
    await swarm.loses("w1", "w2")
    await swarm.loses("w2", "w3")
    await swarm.report("w2", (Code.TASK_STUCK, "t", "why"), state=NodeState.NODE_STATE_DOWN)
    assert await swarm.said() == []


async def test_a_path_that_both_ends_report_is_one_problem(swarm):
    await swarm.loses("w2", "w1")
    await swarm.loses("w1", "w2")
    assert await swarm.said() == [("data-path-loss", "traffic between node w1 and w2 is lost: why")]


async def test_a_node_that_no_peer_can_reach_is_one_problem(swarm):
    for name in ("m1", "w1", "w2"):
        await swarm.loses(name, "w3")
    assert await swarm.said() == [("data-path-loss", "traffic between node w3 and m1, w1, w2 is lost: why")]


async def test_a_lossy_path_stays_listed_as_a_consequence_when_its_target_node_is_the_cause(swarm):
    await swarm.loses("w2", "w3")
    [first] = await found(swarm.store, time.time(), Code.PATH_LOSS)
    await swarm.store.update(lambda tx: tx.create(first))
    await swarm.loses("w1", "w3")
    cause, consequence = await found(swarm.store, time.time(), Code.PATH_LOSS)
    assert (cause.name, cause.cause, consequence.id, consequence.cause) == ("w3", "", first.id, cause.id)


async def test_a_lossy_path_is_undecided_while_one_of_its_nodes_registers_again(swarm):
    await swarm.loses("w1", "w2")
    [problem] = await found(swarm.store, time.time(), Code.PATH_LOSS)
    await swarm.report("w2", state=NodeState.NODE_STATE_UNKNOWN)
    await (evaluator := Evaluator()).evaluate(View(swarm.store, time.time()))
    assert evaluator.findings()[problem.id] == Undecided(problem.id)


@pytest.mark.parametrize("code", [Code.PATH_LOSS, Code.BALANCER_LOSS])
async def test_lost_probes_count_only_once_a_paused_node_has_been_back_for_a_while(swarm, code):
    task = Task(id="t", service_id=await swarm.add_web(), node_id=swarm.node("w2").id)
    await swarm.store.update(lambda tx: tx.create(task))
    await swarm.report("w3", (Code.BALANCER_LOSS, "published port 80 of service web", "lost"))
    await swarm.loses("w1", "w2")
    node = Node.FromString(swarm.node("w2").SerializeToString())
    node.status.since.seconds = returned_at = int(time.time())
    await swarm.put(node)
    assert not await found(swarm.store, returned_at + 17, code)
    assert await found(swarm.store, returned_at + 20, code)


async def test_a_hanging_proxy_is_not_also_reported_as_load_balancer_loss(swarm):
    await swarm.report("w1", (Code.BALANCER_LOSS, "port 80 of the reverse proxy", "lost"))
    assert [code for code, _ in await swarm.said()] == ["load-balancer-loss"]
    await swarm.report("w1", (Code.PROXY_DOWN, "4321", "no answer"))
    [problem] = await found(swarm.store, time.time(), *Code)
    assert (problem.code, problem.fix) == ("proxy-down", "on w1: kill -KILL 4321")


async def test_a_hung_program_is_one_problem_of_its_service(swarm):
    web = await swarm.add_web()
    for name in ("w1", "w2", "w3"):
        await swarm.report(name, (Code.BALANCER_LOSS, "published port 80 of service web", "lost"))
    assert await swarm.graded() == [("load-balancer-loss", "web", CRITICAL)]
    await swarm.report("w1", (Code.ROUTE_FAILING, "web.test", "503"), service_id=web)
    await swarm.report("w2", (Code.TASK_NOT_ACCEPTING, "task", "full"), service_id=web)
    assert await swarm.graded() == [("task-not-accepting", "web", CRITICAL)]


async def test_a_name_server_is_one_problem_with_the_severity_of_its_worst_report(swarm):
    for name, degraded, severity in (("w1", True, WARNING), ("w2", False, CRITICAL)):
        await swarm.report(name, (Code.NAME_SERVER_DOWN, "192.0.2.53", "why"), degraded=degraded)
        assert await swarm.graded() == [("name-server-down", "192.0.2.53", severity)]


async def test_slight_packet_loss_is_a_warning_unless_the_peer_reports_worse_loss(swarm):
    await swarm.report("w1", (Code.PATH_LOSS, swarm.node("w2").id, "3 %"), degraded=True)
    assert await swarm.graded() == [("data-path-loss", "w1", WARNING)]
    await swarm.loses("w2", "w1")
    assert await swarm.graded() == [("data-path-loss", "w1", CRITICAL)]


async def test_a_container_within_a_tasks_folder_is_advice_and_hides_no_second_writer(swarm):
    await swarm.report("w1", (Code.SECOND_WRITER, "wiki", "/srv/wiki"), degraded=True)
    assert await swarm.graded() == [("docker-second-writer", "w1", ADVICE)]
    await swarm.report("w1", (Code.SECOND_WRITER, "db", "/srv"))
    assert await swarm.graded() == [("docker-second-writer", "w1", severity) for severity in (ADVICE, CRITICAL)]


async def test_a_disk_with_nothing_free_is_critical(swarm):
    node = deepcopy(swarm.node("w1"))
    node.description.pressures.append(NodePressure.NODE_PRESSURE_DISK)
    await swarm.put(node)
    assert await swarm.graded() == [("node-disk-full", "w1", WARNING)]
    await swarm.report("w1", (Code.FILE_SYSTEM_FULL, STATE_DIRECTORY, "0B"))
    await swarm.report("w1", (Code.FILE_SYSTEM_FULL, "/images", "1MiB"), degraded=True)
    await swarm.report("w1", (Code.FILE_SYSTEM_FULL, "/volumes", "0B"))
    assert await swarm.graded() == [("node-disk-full", "w1", one) for one in (CRITICAL, WARNING, CRITICAL)]


async def test_a_route_that_fails_behind_a_broken_path_is_its_consequence(swarm):
    web, running = await swarm.add_web(), "TASK_STATE_RUNNING"
    task = Task(id="t", service_id=web, slot=1, desired_state=running, status={"state": running})
    task.node_id = swarm.node("w1").id
    await swarm.store.update(lambda tx: tx.create(task))
    await swarm.report("w2", (Code.ROUTE_FAILING, "web.test", "503"), service_id=web)
    await swarm.loses("w2", "w1")
    problems = {one.code: one for one in await found(swarm.store, time.time(), *Code)}
    assert problems["route-failing"].cause == problems["data-path-loss"].id
