"""Tests the problem rules against a store. tests/cluster/problems causes the same problems with real daemons."""

import asyncio
import json
import re
import subprocess
import time
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest
from google.protobuf.text_format import Merge

from flota.manager.ca.certificates import Signer, create_request, create_root
from flota.manager.clocks.clock import timestamp
from flota.manager.problems import catalogue, reference
from flota.manager.problems.model import CRITICAL, Subject
from flota.manager.problems.tracker import Tracker
from flota.specs.messages.notifications import TOPICS
from flota.specs.messages.problems import by_urgency, is_alarm, severity_word, state_word
from flota.specs.syntax.pairs import split_fields
from flota.v1.objects_pb2 import Network, Service, ServiceHistory, Task, VolumeHome
from flota.v1.problems_pb2 import Acknowledgement
from flota.v1.stack_pb2 import StackRun
from flota.v1.types_pb2 import NodeRole, NodeState, TaskState
from tests.unit.manager.control.cluster import ControlPlane
from tests.unit.manager.problems.support import found

MANAGER = NodeRole.NODE_ROLE_MANAGER
RUNNING, FAILED, SHUTDOWN = TaskState.TASK_STATE_RUNNING, TaskState.TASK_STATE_FAILED, TaskState.TASK_STATE_SHUTDOWN


class EditableSwarm(ControlPlane):
    async def change(self, thing, text):
        changed = Merge(text, type(thing).FromString(thing.SerializeToString()))
        await self.put(changed)

    async def add(self, spec="", replicas=1, running=0, **task):
        service = Merge(f"spec {{ replicated {{ replicas: {replicas} }} {spec} }}", Service(id="s1"))
        service.spec.annotations.name = "web"
        await self.put(service)
        for slot in range(1, running + 1):
            await self.add_task("web", slot, "m1", **task)
        return self.store.tasks.by("service", "s1")

    async def said(self, *codes, after=0):
        problems = await found(self.store, time.time() + after, *codes, members=lambda: self.members)
        return [f"{severity_word(one)}: {one.text} → {one.fix}" for one in problems]


@pytest.fixture
async def swarm():
    made = EditableSwarm()
    await made.begin()
    return made


def test_codes_are_unique_and_have_a_topic():
    assert len(catalogue.CODES) == len(catalogue.ALL_CODES)
    for code in catalogue.ALL_CODES:
        assert re.fullmatch("[a-z]+(-[a-z]+)+", code.name)
        assert code.topic in TOPICS


def test_the_reference_page_is_current():
    assert (Path(__file__).parents[4] / "docs/reference/problems.md").read_text() == reference.page(), "make docs"


def test_many_problems_of_one_stack_do_not_hide_the_others():
    replicas, crashing = catalogue.CODES["service-replicas"], catalogue.CODES["service-crashing"]
    subjects = [Subject("service", f"big_{number}", stack="big") for number in range(5)] + [Subject("service", "db")]
    down = [replicas.problem(one, "", "", severity=CRITICAL) for one in subjects]
    listed = by_urgency([crashing.problem(Subject("service", "api"), "", ""), *down])
    assert [one.name for one in listed] == ["big_0", "big_1", "big_2", "db", "big_3", "big_4", "api"]


async def test_a_new_swarm_has_no_problem(swarm):
    assert await swarm.said() == []


async def test_unready_tasks_do_not_count_as_replicas(swarm):
    first, second = await swarm.add(replicas=2, running=2)
    assert await swarm.said("service-replicas") == []
    await swarm.change(first, "status { container { served_ports_closed: true } }")
    assert "1 of 2 replicas ready: 1 running task does not listen" in (await swarm.said("service-replicas"))[0]
    await swarm.change(swarm.store.tasks.get(first.id), "declares_ports: true")
    assert "1 of 2 replicas ready: 1 running task does not listen on all" in (await swarm.said("service-replicas"))[0]
    first = swarm.store.tasks.get(first.id)
    await swarm.change(first, "status { unready: true }")
    assert await swarm.said("service-replicas") == [
        "warning: service web has 1 of 2 replicas ready: the health check fails in 1 → flota service ps web"
    ]
    await swarm.change(second, "status { unready: true }")
    assert (await swarm.said("service-replicas"))[0].startswith("critical: service web has 0 of 2 replicas ready")


async def test_a_task_on_a_restarted_node_is_not_said_to_fail_a_health_check(swarm):
    [task] = await swarm.add(running=1)
    await swarm.change(task, 'status { boot_id: "first" }')
    await swarm.change(swarm.store.nodes.get(task.node_id), 'description { boot_id: "second" }')
    [problem] = await found(swarm.store, time.time(), "service-replicas")
    assert (problem.text, problem.planned) == ("service web has 0 of 1 replicas: node m1 has restarted", False)


@pytest.mark.parametrize("replicas", [1, 2])
async def test_a_task_without_a_listed_port_is_said_to_get_traffic_while_no_task_is_ready(swarm, replicas):
    first, *_ = await swarm.add(replicas=replicas, running=replicas)
    await swarm.change(first, "declares_ports: true status { container { served_ports_closed: true } }")
    [said] = await swarm.said("service-replicas")
    assert ("and gets the traffic only because no task is ready" in said) == (replicas == 1)


@pytest.mark.parametrize(
    ("more", "after", "count"),
    [("", 70, 0), ("", 80, 1), ("restarts { attempts: 1 }", 10, 1), ("routed_ports: 80", 10, 1)],
)
async def test_only_a_first_task_gets_a_minute_to_wait_for_an_unpublished_port(swarm, more, after, count):
    [task] = await swarm.add(running=1, state=TaskState.TASK_STATE_STARTING)
    status = "status { applied_at { seconds: 1000 } container { awaits_ports: true } }"
    await swarm.change(task, f"awaited_ports: 80 {status} {more}")
    assert len(await found(swarm.store, 1000 + after, "service-replicas")) == count


async def test_an_old_failure_of_a_running_replica_does_not_explain_a_missing_one(swarm):
    [old] = await swarm.add(replicas=2, running=1)
    await swarm.change(old, 'desired_state: TASK_STATE_SHUTDOWN status { state: TASK_STATE_FAILED error: "oops" }')
    assert "oops" in (await swarm.said("service-replicas"))[0]
    await swarm.add_task("web", 1, "m1")
    assert await swarm.said("service-replicas") == ["warning: service web has 1 of 2 replicas → flota service ps web"]


async def test_a_replica_without_a_node_points_to_the_explanation(swarm):
    [task] = await swarm.add(running=1)
    await swarm.change(task, 'node_id: "" status { state: TASK_STATE_PENDING error: "no suitable node" }')
    assert (await swarm.said("service-replicas"))[0].endswith("→ flota service explain web")


@pytest.mark.parametrize(("state", "is_down"), [("NODE_STATE_READY", False), ("NODE_STATE_DOWN", True)])
async def test_an_only_copy_is_a_consequence_if_the_other_node_is_down(swarm, state, is_down):
    await swarm.add('task { container { image: "app" } }')
    await swarm.change(swarm.store.services.get("s1"), 'only_copies { key: "app" value: "m1" }')
    await swarm.add_node("w1")
    await swarm.change(swarm.node("w1"), f"status {{ state: {state} }}")
    problems = await found(swarm.store, time.time(), "image-on-one-node", "node-down")
    assert [bool(problem.cause) for problem in problems if problem.code == "image-on-one-node"] == [is_down]


async def test_a_worker_that_is_down_is_not_proposed_as_a_manager(swarm):
    for name in ("w1", "w2", "w3"):
        await swarm.add_node(name)
    await swarm.change(swarm.node("w1"), "status { state: NODE_STATE_DOWN }")
    assert (await swarm.said("manager-count"))[0].endswith("→ flota node promote w2 w3")


async def test_a_replica_on_a_node_that_is_down_names_the_node(swarm):
    await swarm.add(running=1)
    await swarm.change(swarm.node("m1"), "status { state: NODE_STATE_DOWN }")
    assert await swarm.said("service-replicas") == [
        "critical: service web has 0 of 1 replicas: node m1 is down → flota service ps web"
    ]


@pytest.mark.parametrize(("running", "count"), [(1, 0), (0, 1)])
async def test_replicas_missing_during_an_update_are_reported_only_if_none_is_ready(swarm, running, count):
    await swarm.add(replicas=2, running=running)
    await swarm.change(swarm.service("web"), "update_status { state: STATE_UPDATING }")
    assert len(await swarm.said("service-replicas")) == count


@pytest.mark.parametrize(("parallelism", "count"), [(1, 1), (3, 0), (0, 0)])
async def test_an_update_excuses_no_more_missing_replicas_than_its_parallelism(swarm, parallelism, count):
    await swarm.add(f"update {{ parallelism: {parallelism} }}", replicas=4, running=1)
    await swarm.change(swarm.service("web"), "update_status { state: STATE_UPDATING }")
    assert len(await swarm.said("service-replicas")) == count


@pytest.mark.parametrize(("ports", "count"), [("", 0), ("ports { target_port: 80 published_port: 80 }", 1)])
async def test_a_global_service_that_publishes_a_port_needs_a_task(swarm, ports, count):
    await swarm.put(
        Merge(f'spec {{ annotations {{ name: "web" }} global {{}} endpoint {{ {ports} }} }}', Service(id="s"))
    )
    line = "critical: service web publishes a port, but runs on no node → flota service explain --nodes web"
    assert await swarm.said("service-replicas") == [line] * count


async def test_a_route_whose_tasks_have_completed_is_reported(swarm):
    (task,) = await swarm.add(
        'routes { host: "a.test" } task { restart { condition: CONDITION_ON_FAILURE } }', running=1
    )
    await swarm.change(task, "desired_state: TASK_STATE_SHUTDOWN status { state: TASK_STATE_COMPLETE }")
    (line,) = await swarm.said("route-no-backend", "service-replicas")
    assert line.startswith("critical: route a.test answers 503: the tasks of service web have completed")


@pytest.mark.parametrize(("spec", "count"), [("", 1), ("stopped: true", 0)])
async def test_stopping_a_service_ends_the_problem_of_its_update(swarm, spec, count):
    await swarm.add(spec)
    await swarm.change(swarm.service("web"), 'update_status { state: STATE_ROLLBACK_COMPLETED failure: "exit 1" }')
    assert len(await swarm.said("update-failed")) == count


@pytest.mark.parametrize(("code", "state"), [("backup-overdue", "acknowledged"), ("backup-failed", "active")])
def test_an_acknowledged_overdue_backup_does_not_hide_a_failed_one(code, state):
    volume = Subject("volume", "db")
    record = catalogue.CODES["backup-overdue"].problem(volume, "late", "")
    record.acknowledgement.MergeFrom(Acknowledgement(until={"seconds": 100}, severity=record.severity))
    tracker = Tracker([record])
    tracker.advance({record.id: catalogue.CODES[code].problem(volume, "text", "")}, 10)
    assert list(map(state_word, tracker.listed({record.id: record}, 10))) == [state]


@pytest.mark.parametrize(
    ("runs", "since", "is_listed"),
    [
        ([300, 300], 10, False),
        ([86400, 300, 300], 590, True),
        ([86400, 300, 300], 610, False),
        ([1, 1, 1], 20, True),
        ([1, 1, 1], 40, False),
        ([86400, 86400, 86400], 10, False),
    ],
)
async def test_a_crash_loop_clears_when_a_task_outlives_its_predecessors(swarm, runs, since, is_listed):
    (current,) = await swarm.add(running=1)
    at = time.time() - since
    await swarm.change(current, f"restarts {{ attempts: {len(runs)} }} running_since {{ seconds: {int(at)} }}")
    for number, run in enumerate(reversed(runs)):
        task = Task(id=f"t{number}", service_id="s1", slot=1, desired_state=SHUTDOWN)
        task.status.state, task.status.error = FAILED, "exit code 3"
        task.status.timestamp.CopyFrom(timestamp(at))
        task.running_since_on_node.CopyFrom(timestamp(at := at - run))
        await swarm.put(task)
    line = "warning: tasks of service web keep crashing: exit code 3 → flota logs web"
    assert await swarm.said("service-crashing") == [line] * is_listed


@pytest.mark.parametrize(
    ("spec", "after", "count"), [("", 100, 0), ("", 130, 1), ("update { delay { seconds: 600 } }", 700, 0)]
)
async def test_an_update_or_deploy_stalls_only_beyond_its_configured_waits(swarm, spec, after, count):
    await swarm.add(f'{spec} annotations {{ labels {{ key: "com.docker.stack.namespace" value: "shop" }} }}')
    started = f"update_status {{ state: STATE_UPDATING started_at {{ seconds: {int(time.time())} }} }}"
    await swarm.change(swarm.service("web"), started)
    await swarm.put(StackRun(id="r1", stack="shop"))
    assert len(await swarm.said("update-stalled", "deploy-stalled", after=after)) == 2 * count


async def test_a_deploy_whose_job_has_lost_its_node_names_the_remedy(swarm):
    [task] = await swarm.add('annotations { labels { key: "com.docker.stack.namespace" value: "shop" } }', running=1)
    await swarm.change(swarm.service("web"), "spec { replicated_job { total_completions: 1 } }")
    await swarm.change(task, "desired_state: TASK_STATE_SHUTDOWN set_aside {}")
    await swarm.change(swarm.node("m1"), "status { state: NODE_STATE_DOWN }")
    await swarm.put(StackRun(id="r1", stack="shop"))
    [line] = await swarm.said("deploy-stalled", after=130)
    assert re.search("waits for node m1, .* flota service update --force web", line)


@pytest.mark.parametrize(
    ("spec", "replicas", "count"),
    [("", 0, 1), ("", 1, 0), ("stopped: true", 0, 0)],
)
async def test_a_route_without_replicas_is_reported(swarm, spec, replicas, count):
    await swarm.add(f'{spec} routes {{ host: "shop.test" }}', replicas, running=replicas)
    line = "warning: route shop.test answers 503: service web has no replicas → flota service scale web=1"
    assert await swarm.said("route-no-backend") == [line] * count


@pytest.mark.parametrize(("previous", "earlier", "count"), [(0, 0, 0), (2, 0, 1), (0, 2, 1)])
async def test_a_route_that_only_shares_its_hosts_is_no_problem(swarm, previous, earlier, count):
    await swarm.add('annotations { labels { key: "flota.shared-with" value: "pr-*" } } routes { host: "*.a.test" }', 0)
    await swarm.change(swarm.service("web"), f"previous_spec {{ replicated {{ replicas: {previous} }} }}")
    await swarm.put(ServiceHistory(id="s1", revisions=[{"spec": {"replicated": {"replicas": earlier}}}]))
    assert len(await swarm.said("route-no-backend")) == count


async def test_a_route_to_a_closed_port_is_reported(swarm):
    (task,) = await swarm.add('routes { host: "shop.test" }', running=1)
    await swarm.change(swarm.node("m1"), f'description {{ silent_ports {{ key: "{task.id}" value: 80 }} }}')
    (line,) = await swarm.said("route-no-backend")
    assert line.startswith("critical: no program listens at port 80, where a route leads, in 1 of 1 tasks")
    await swarm.change(swarm.service("web"), 'update_status { state: STATE_PAUSED failure: "exit 1" }')
    update, route = await found(swarm.store, time.time(), "update-failed", "route-no-backend")
    assert route.cause == update.id


@pytest.mark.parametrize(
    ("targets", "closed", "severity"), [([80], 2, "critical"), ([80], 1, "warning"), ([80, 443], 2, "warning")]
)
async def test_a_published_port_without_a_listener_is_reported(swarm, targets, closed, severity):
    tasks = await swarm.add(replicas=2, running=2)
    for port in targets:
        ports = f"ports {{ target_port: {port} published_port: {8000 + port} }}"
        await swarm.change(swarm.service("web"), f"endpoint {{ {ports} }}")
    assert await swarm.said("port-no-backend") == []
    for task in tasks[:closed]:
        ports = f'closed_published_ports {{ key: "{task.id}" value: 80 }}'
        await swarm.change(swarm.node("m1"), f"description {{ {ports} }}")
    text = f"published port 8080 refuses connections: no program listens at port 80 in {closed} of 2 tasks"
    assert await swarm.said("port-no-backend") == [f"{severity}: {text} of service web → flota service ps web"]


@pytest.mark.parametrize(
    ("number", "listener", "published", "effect"),
    [
        (80, 'program: "nginx"', "", "hides nginx"),
        (80, "protocol: PROTOCOL_UDP", "", ""),
        (80, "", "publish_mode: PUBLISH_MODE_HOST", ""),
        (80, 'address: "127.0.0.1"', 'host_address: "192.0.2.1"', ""),
        (22, "", "", "is left to a listener"),
        (22, "", 'host_address: "192.0.2.9"', "hides a listener"),
        (2222, 'program: "sshd"', "", "is left to sshd"),
        (2222, 'program: "ssh.socket"', "", "is left to ssh.socket"),
        (53, 'address: "127.0.0.53"', "", ""),
        (53, 'program: "dnsmasq"', "", "hides dnsmasq"),
    ],
)
async def test_a_published_port_on_which_a_node_listens_is_reported(swarm, number, listener, published, effect):
    await swarm.add()
    await swarm.change(swarm.node("m1"), f"description {{ listeners {{ port: {number} {listener} }} }}")
    await swarm.change(swarm.service("web"), f"endpoint {{ ports {{ published_port: {number} {published} }} }}")
    texts = [line.partition(" → ")[0] for line in await swarm.said("port-conflict")]
    assert texts == [f"warning: service web: published port {number}/tcp {effect} on m1"] * bool(effect)


@pytest.mark.parametrize(
    ("port", "count"),
    [
        # A port that the firewall closes is reported.
        ("published_port: 5432", 1),
        ('published_port: 5432 interface: "eth0"', 1),
        ('published_port: 5432 host_address: "203.0.113.1"', 1),
        # One that it allows is not.
        ("published_port: 80", 0),
        ("published_port: 5432 protocol: PROTOCOL_UDP", 0),
        # Nor is one that its service restricts, or that no task has opened there.
        ('published_port: 5432 allow: "10.0.5.0/24"', 0),
        ('published_port: 5432 host_address: "127.0.0.1"', 0),
        ('published_port: 5432 host_address: "100.64.0.1"', 0),
        ('published_port: 5432 interface: "wg0"', 0),
        ("published_port: 5432 publish_mode: PUBLISH_MODE_HOST", 0),
    ],
)
@pytest.mark.parametrize(
    ("code", "field", "state"),
    [
        ("firewall-closed", "closed_ports", "answers only the clients that the firewall names (ufw on m1)"),
        ("firewall-bypassed", "bypassed_ports", "bypasses the firewall (ufw on m1), whose rules deny it"),
    ],
)
async def test_a_port_that_a_firewall_denies_is_advice(swarm, port, count, code, field, state):
    await swarm.add()
    denied = 'firewall: "ufw" first: 81 last: 5432 interface: "eth0" addresses: "203.0.113.1" admits_some: true'
    await swarm.change(swarm.node("m1"), f'description {{ {field} {{ {denied} }} data_path_address: "100.64.0.1" }}')
    await swarm.change(swarm.service("web"), f"endpoint {{ ports {{ {port} }} }}")
    if "allow" not in port:
        await swarm.change(swarm.store.cluster, "firewall_exemptions { ports { first: 80 last: 5432 } }")
    text = f"advice: service web: published port 5432/tcp {state}"
    assert [line.partition(" → ")[0] for line in await swarm.said(code)] == [text] * count


@pytest.mark.parametrize(("number", "commands"), [(50000, ["ufw allow 50000/tcp"]), (60000, [])])
async def test_a_host_mode_port_is_checked_at_the_number_that_its_node_chose(swarm, number, commands):
    [task] = await swarm.add(running=1)
    port = "publish_mode: PUBLISH_MODE_HOST target_port: 80"
    await swarm.change(swarm.node("m1"), 'description { closed_ports { firewall: "ufw" first: 23 last: 59999 } }')
    await swarm.change(swarm.service("web"), f"endpoint {{ ports {{ {port} }} }}")
    await swarm.change(task, f"status {{ ports {{ ports {{ {port} published_port: {number} }} }} }}")
    assert [line.partition("on m1: ")[2] for line in await swarm.said("firewall-closed")] == commands


async def test_an_exempt_port_comes_with_the_commands_that_admit_it_and_end_the_exception(swarm):
    await swarm.add()
    denied = 'bypassed_ports { firewall: "ufw" first: 80 last: 5432 }'
    of_container = 'bypassed_ports { firewall: "ufw" first: 6379 last: 6379 container: "cache" }'
    await swarm.change(swarm.node("m1"), f"description {{ {denied} {of_container} proxy_ports: 80 }}")
    await swarm.change(swarm.service("web"), 'endpoint { ports { published_port: 5432 allow: "10.0.5.0/24" } }')
    await swarm.change(swarm.store.cluster, "firewall_exemptions { ports { first: 80 last: 5432 } }")
    assert sorted(line.partition("on m1: ")[2] for line in await swarm.said("firewall-bypassed")) == [
        "ufw allow 5432/tcp; then, to end the exception: flota swarm update --enforce-firewall 5432/tcp",
        "ufw allow 6379/tcp; to end the exception, create the container again",
        "ufw allow 80/tcp; then, to end the exception: flota swarm update --enforce-firewall 80/tcp",
    ]


@pytest.mark.parametrize(
    ("proxy", "start"),
    [
        # The reverse proxy hides a server that came later, and leaves its port to one that came first.
        ("proxy_ports: [80, 443]", "warning: the reverse proxy: published port 80/tcp hides nginx on m1"),
        ('proxy_ports: 443 door_trouble: "taken"', "warning: m1 answers routes only over HTTPS: taken"),
        ('door_trouble: "taken"', "critical: m1 answers no routes: taken"),
    ],
)
async def test_a_web_server_beside_the_reverse_proxy_is_reported(swarm, proxy, start):
    await swarm.add('routes { host: "shop.test" }', running=1)
    await swarm.change(swarm.node("m1"), f'description {{ listeners {{ port: 80 program: "nginx" }} {proxy} }}')
    [line] = await swarm.said("port-conflict", "proxy-down")
    assert line.startswith(start)


@pytest.mark.parametrize(
    ("route", "spec", "severities"),
    [
        # An overlap is a warning, unless the user has chosen the subnet.
        ("10.8.0.0/16", "", ["warning"]),
        ("10.8.0.0/16", 'ipam { subnet: "10.8.1.0/24" }', ["advice"]),
        # Other routes, and networks in the LAN, are no conflict.
        ("10.9.0.0/16", "", []),
        ("10.8.0.0/16", 'driver { name: "macvlan" }', []),
    ],
)
async def test_a_subnet_that_overlaps_a_route_is_reported(swarm, route, spec, severities):
    network = f'spec {{ annotations {{ name: "app" }} {spec} }} ipam {{ subnet: "10.8.1.0/24" }}'
    await swarm.put(Merge(network, Network(id="n1")))
    await swarm.change(swarm.node("m1"), f'description {{ address_ranges: "{route}" }}')
    assert [line.partition(":")[0] for line in await swarm.said("subnet-conflict")] == severities


@pytest.mark.parametrize(("network", "count"), [("app", 1), ("host", 0)])
async def test_a_host_mode_port_that_hides_a_later_listener_is_reported(swarm, network, count):
    [task] = await swarm.add(running=1)
    await swarm.change(task, f'spec {{ networks {{ target: "{network}" }} }}')
    await swarm.change(swarm.node("m1"), 'description { listeners { port: 80 program: "nginx" } }')
    port = "published_port: 80 publish_mode: PUBLISH_MODE_HOST"
    await swarm.change(swarm.service("web"), f"endpoint {{ ports {{ {port} }} }}")
    assert ["80/tcp hides nginx on m1" in line for line in await swarm.said("port-conflict")] == [True] * count


@pytest.mark.parametrize(("spec", "count"), [("", 1), ("stopped: true", 0)])
async def test_a_published_port_of_a_service_that_is_scaled_to_zero_is_no_alarm(swarm, spec, count):
    await swarm.add(spec, replicas=0)
    await swarm.change(swarm.service("web"), "endpoint { ports { target_port: 80 published_port: 8080 } }")
    line = "advice: published port 8080 refuses connections: service web is scaled to zero → flota service scale web=1"
    assert await swarm.said("port-no-backend", "service-replicas") == [line] * count


@pytest.mark.parametrize(("port", "count"), [(80, 1), (8080, 0)])
async def test_a_published_port_that_hides_routes_is_reported(swarm, port, count):
    await swarm.add('routes { host: "shop.test" }', running=1)
    ports = f"endpoint {{ ports {{ target_port: 8000 published_port: {port} }} }}"
    await swarm.put(Merge(f'spec {{ annotations {{ name: "old" }} }} {ports}', Service(id="s2")))
    line = "warning: no route answers on port 80: service old publishes it → flota service update --publish-rm 8000 old"
    assert await swarm.said("route-misconfigured") == [line] * count


async def test_a_floating_address_on_a_node_without_a_reverse_proxy_is_reported(swarm):
    await swarm.add('routes { host: "shop.test" }', running=1)
    for name, subnet in (("w1", "10.0.0.0/24"), ("w2", "10.0.9.0/24")):
        await swarm.add_node(name)
        await swarm.change(swarm.node(name), f'description {{ subnets: "{subnet}" }}')
    held = f'floating_addresses {{ address: "10.0.0.9/24" node_id: "{swarm.own_id}" }}'
    await swarm.change(swarm.store.cluster, f'{held} spec {{ front_door_constraints: "node.role==worker" }}')
    assert await swarm.said("proxy-down") == []
    await swarm.change(swarm.node("w1"), "status { state: NODE_STATE_DOWN }")
    (line,) = await swarm.said("proxy-down")
    assert line.startswith("critical: no route answers at 10.0.0.9/24: it is on m1, which runs no reverse proxy")


@pytest.mark.parametrize(
    ("task", "after", "state"),
    [
        ("spec { container { healthcheck { start_period { seconds: 300 } } } }", 200, "pending"),
        ("status { container { health_start_period { seconds: 300 } } }", 200, "pending"),
        ("status { container { health_start_period { seconds: 300 } } }", 310, "active"),
        ("status { container { health_start_period { seconds: 300 } } } restarts { attempts: 1 }", 200, "active"),
        ("", 200, "active"),
    ],
)
async def test_a_new_task_raises_no_alarm_within_its_start_period(swarm, task, after, state):
    (starting,) = await swarm.add(running=1)
    await swarm.change(starting, f"status {{ state: TASK_STATE_STARTING applied_at {{ seconds: 1000 }} }} {task}")
    tracker = Tracker([])
    for now in (1000, 1000 + after):
        tracker.advance({one.id: one for one in await found(swarm.store, now, "service-replicas")}, now)
    assert list(map(state_word, tracker.listed({}, now))) == [state]


@pytest.mark.parametrize(
    ("running", "task", "after", "is_pending"),
    [
        (1, "", 10, True),
        (1, "", 70, False),
        (1, "restarts { attempts: 1 }", 10, False),
        (1, 'status { error: "no suitable node" }', 10, False),
        (0, "", 10, False),
    ],
)
async def test_each_added_replica_gets_a_minute_before_it_counts_as_missing(swarm, running, task, after, is_pending):
    await swarm.add(replicas=running + 1, running=running)
    new = await swarm.add_task("web", 2, state=TaskState.TASK_STATE_PENDING)
    await swarm.change(swarm.store.tasks.get(new.id), task)
    (problem,) = await found(swarm.store, swarm.clock.now() + after, "service-replicas")
    assert problem.pending == is_pending


@pytest.mark.parametrize(("after", "is_pending"), [(10, True), (70, False)])
async def test_a_new_replica_is_pending_before_its_task_is_created(swarm, after, is_pending):
    await swarm.add(replicas=2, running=1)
    (problem,) = await found(swarm.store, swarm.clock.now() + after, "service-replicas")
    assert problem.pending == is_pending


@pytest.mark.parametrize(("other", "after", "count"), [(FAILED, 500, 0), (FAILED, 700, 1), (RUNNING, 700, 0)])
async def test_an_unschedulable_job_is_reported_after_ten_minutes(swarm, other, after, count):
    await swarm.put(Merge('spec { annotations { name: "report" } replicated_job {} }', Service(id="s1")))
    complete = TaskState.TASK_STATE_COMPLETE
    await swarm.add_task("report", 1, "m1", other, complete)
    await swarm.add_task("report", 2, "", TaskState.TASK_STATE_PENDING, complete, error="no suitable node")
    line = "warning: job report cannot start: no suitable node → flota service explain report"
    assert await swarm.said("job-failed", after=after) == [line] * count


@pytest.mark.parametrize(
    ("mount", "spec", "count"),
    [
        ("", "", 1),
        ("", 'backups { to: "nas" }', 1),
        ("", 'backups { to: "nas" schedule: "@daily" }', 0),
        ("volume_copies: 2", "", 0),
        ("read_only: true", "", 0),
        ('volume_driver { options { key: "device" value: ":/export" } }', "", 0),
    ],
)
async def test_a_written_volume_needs_a_copy_or_a_backup(swarm, mount, spec, count):
    await swarm.add(
        f'task {{ container {{ mounts {{ type: TYPE_VOLUME source: "db" target: "/d" {mount} }} }} }} {spec}'
    )
    assert len(await swarm.said("volume-unprotected")) == count


@pytest.mark.parametrize(("source", "shown"), [("{{.Service.Name}}-{{.Task.Slot}}", "web-*"), ("db", "db")])
async def test_an_unprotected_volume_is_named_without_its_template(swarm, source, shown):
    await swarm.add(f'task {{ container {{ mounts {{ type: TYPE_VOLUME source: "{source}" target: "/d" }} }} }}')
    (line,) = await swarm.said("volume-unprotected")
    assert f"volume {shown} of service web has" in line


@pytest.mark.parametrize("target", ["/d", "/d/$(touch ran)", '/it\'s, "a" `touch ran`', "/a  b\tc"])
async def test_pasted_advice_passes_the_target_of_a_mount_on_unchanged(swarm, tmp_path, target):
    mount = f'type: TYPE_VOLUME source: "db" target: {json.dumps(target)}'
    await swarm.add(f"task {{ container {{ mounts {{ {mount} }} }} }}")
    (line,) = await swarm.said("volume-unprotected")
    script = f"flota() {{ printf '%s\\0' \"$@\"; }}; {line.partition(' → ')[2]}"
    output = await asyncio.to_thread(subprocess.check_output, ["bash", "-c", script], cwd=tmp_path, text=True)
    *words, plan, name = output.split("\0")[:-1]
    assert (words, name) == (["service", "update", "--backup-add"], "web")
    assert split_fields(plan) == [f"path={target}", "to=TARGET", "schedule=@daily"]
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize(("progress", "count"), [({}, 0), ({"m1": 900}, 0), ({"m1": 870}, 1), ({"other": 0}, 0)])
async def test_a_stalled_volume_move_is_reported(swarm, progress, count):
    await swarm.put(VolumeHome(id="h1", name="db", hostname="w1", move={"id": "m1"}))
    problems = await found(swarm.store, 1000, "volume-move-failed", move_progress=lambda: progress)
    text = "the move of volume db from w1 has made no progress since 1970-01-01 00:14:30 UTC"
    assert [one.text for one in problems] == [text] * count


async def test_missing_volume_copies_are_reported(swarm):
    await swarm.put(VolumeHome(id="h1", name="db", copy_trouble="no other node fits"))
    assert await swarm.said() == [
        "warning: the copies of volume db are behind: no other node fits → flota volume inspect db"
    ]


@pytest.mark.parametrize(("managers", "words"), [(1, "only one"), (2, "two managers"), (3, ""), (4, "4 managers")])
async def test_a_single_manager_or_an_even_number_of_managers_gets_advice(swarm, managers, words):
    await swarm.add_node("w1")
    for number in range(2, managers + 1):
        await swarm.add_node(f"m{number}", MANAGER)
    assert [line.startswith("advice") and words in line for line in await swarm.said()] == [True] * bool(words)


async def test_lagging_unreachable_and_failed_managers_are_reported(swarm):
    for number in range(2, 6):
        await swarm.add_node(f"m{number}", MANAGER)
    swarm.members[2] = replace(swarm.members[2], behind=7)
    swarm.members[3] = replace(swarm.members[3], reachable=False)
    swarm.members[4] = replace(swarm.members[4], reachable=False, disk_problem="Input/output error")
    risk = "3 of 5 managers reachable, no other may fail"
    assert [line.partition(" → ")[0] for line in await swarm.said()] == [
        "critical: manager m3 answers but stores nothing: it stays 7 changes behind",
        f"critical: manager m4 is unreachable; {risk}",
        f"critical: manager m5 takes no part, its disk refuses: Input/output error; {risk}",
    ]


@pytest.mark.parametrize(
    ("text", "begins"),
    [
        ("status { silent_since { seconds: 1 } }", "critical: node w1 is lost"),
        ("status { silent_since { seconds: 1 } } spec { availability: NODE_AVAILABILITY_DRAIN }", "critical"),
        ("status { silent_since {} drained_before: true } spec { availability: NODE_AVAILABILITY_DRAIN }", "advice"),
        ("", "advice: node w1 has left the swarm"),
    ],
)
async def test_a_node_that_is_down_on_purpose_is_no_alarm(swarm, text, begins):
    await swarm.add_node("w1", state=NodeState.NODE_STATE_DOWN)
    await swarm.change(swarm.node("w1"), text)
    (line,) = await swarm.said("node-down", "node-offline")
    assert line.startswith(begins)


@pytest.mark.parametrize(("availability", "code"), [("ACTIVE", "node-down"), ("DRAIN", "manager-unreachable")])
async def test_a_lost_manager_raises_one_alarm_even_if_it_is_drained(swarm, availability, code):
    for name in ("m2", "m3"):
        await swarm.add_node(name, MANAGER)
    swarm.members[2] = replace(swarm.members[2], reachable=False)
    status = "status { state: NODE_STATE_DOWN silent_since {} drained_before: true }"
    await swarm.change(swarm.node("m3"), f"{status} spec {{ availability: NODE_AVAILABILITY_{availability} }}")
    problems = await found(swarm.store, time.time(), members=lambda: swarm.members)
    assert [one.code for one in problems if is_alarm(one) and not one.muted] == [code]


# The outage of a leader is not counted, so its node has no time of return.
@pytest.mark.parametrize("time_of_return", ["returned_at { seconds: 100 }", ""])
async def test_a_lost_manager_whose_worker_returns_first_raises_no_new_alarm(swarm, time_of_return):
    for name in ("m2", "m3"):
        await swarm.add_node(name, MANAGER)
    swarm.members[2] = replace(swarm.members[2], reachable=False)
    tracker, alarms = Tracker([]), []
    returned = f"state: NODE_STATE_READY {time_of_return}"
    for now, status in ((0, "state: NODE_STATE_DOWN silent_since {}"), (100, returned), (131, returned)):
        await swarm.change(swarm.node("m3"), f"status {{ {status} }}")
        problems = await found(swarm.store, time.time(), members=lambda: swarm.members)
        tracker.advance({one.id: one for one in problems if one.code == "manager-unreachable"}, now)
        alarms.append(any(not one.pending for one in tracker.listed(swarm.store.problems, now)))
    assert alarms == [False, False, True]


async def test_the_next_leader_also_waits_for_a_manager_whose_worker_has_returned(swarm):
    for name in ("m2", "m3"):
        await swarm.add_node(name, MANAGER)
    swarm.members[2] = replace(swarm.members[2], reachable=False)

    async def advance(tracker, now, status):
        await swarm.change(swarm.node("m3"), f"status {{ {status} }}")
        problems = await found(swarm.store, time.time(), members=lambda: swarm.members)
        tracker.advance({one.id: one for one in problems if one.code == "manager-unreachable"}, now)
        return [problem.pending for problem in tracker.listed(swarm.store.problems, now)]

    first, records = Tracker([]), {}
    for now, state in ((0, "UNKNOWN"), (20, "UNKNOWN"), (25, "DOWN silent_since {}")):
        await advance(first, now, f"state: NODE_STATE_{state}")
        records |= {record.id: record for record in first.unstored(records, now)}
    second = Tracker(records.values())
    assert [await advance(second, now, "state: NODE_STATE_READY") for now in (100, 131)] == [[True], [False]]


@pytest.mark.parametrize(("state", "count"), [("READY", 0), ("UNKNOWN", 0), ("DOWN", 1)])
async def test_routes_need_a_reverse_proxy_on_a_node_that_is_up(swarm, state, count):
    await swarm.add_node("w1")
    await swarm.add('routes { host: "shop.test" }', running=1)
    await swarm.change(swarm.store.cluster, 'spec { front_door_constraints: "node.hostname==w1" }')
    await swarm.change(swarm.node("w1"), f"status {{ state: NODE_STATE_{state} }}")
    assert len(await swarm.said("proxy-down")) == count


@pytest.mark.parametrize(("down_since", "is_named"), [(1006, True), (5, False)])
async def test_the_fix_for_a_node_lost_in_a_manager_address_change_names_the_new_address(swarm, down_since, is_named):
    await swarm.change(swarm.node("m1"), "description { moved_at: 1000 }")
    await swarm.add_node("w1", state=NodeState.NODE_STATE_DOWN)
    await swarm.change(swarm.node("w1"), f"status {{ silent_since {{}} since {{ seconds: {down_since} }} }}")
    (line,) = await swarm.said("node-down")
    assert line.endswith("on w1: flota swarm join 10.0.0.1") == is_named


@pytest.mark.parametrize(
    ("advertised", "seen", "count"),
    [
        ("203.0.113.1", "203.0.113.1", 0),
        ("203.0.113.1", "10.0.0.2", 0),
        ("203.0.113.1", "203.0.113.9", 1),
        ("10.0.0.22", "10.0.0.2", 1),
    ],
)
async def test_a_wrong_advertised_address_is_reported(swarm, advertised, seen, count):
    description = f'description {{ data_path_address: "{advertised}" reach {{ translated: true }} }}'
    await swarm.change(swarm.node("m1"), f'{description} status {{ address: "{seen}" }}')
    assert [f"--advertise-addr {seen} " in line for line in await swarm.said()] == [True] * count


async def test_an_unassigned_floating_address_is_reported(swarm):
    await swarm.change(swarm.store.cluster, 'spec { floating_addresses: "10.0.0.9/24" }')
    assert len(await swarm.said("floating-address-unassigned")) == 1
    await swarm.change(
        swarm.store.cluster, f'floating_addresses {{ address: "10.0.0.9/24" node_id: "{swarm.own_id}" }}'
    )
    assert await swarm.said() == []


@pytest.mark.parametrize(("after", "count"), [(2600, 0), (2800, 1)])
async def test_a_user_certificate_is_reported_in_the_last_quarter_of_its_lifetime(swarm, after, count):
    now = int(time.time())
    user = f'name: "ann" created_at {{ seconds: {now} }} expires_at {{ seconds: {now + 3600} }}'
    await swarm.change(swarm.store.cluster, f'users {{ key: "ann" value {{ {user} }} }}')
    assert len(await swarm.said("user-certificate-expires", after=after)) == count


async def test_a_task_s_error_stays_one_short_line(swarm):
    await swarm.add(running=1, state=FAILED, error="bad\x1b[2J\nnews " * 500)
    (line,) = await swarm.said("service-replicas")
    assert line.isprintable()
    assert len(line) < 700


async def test_a_lost_node_with_an_expired_certificate_suggests_checking_the_clocks(swarm):
    node = swarm.node("m1")
    signed = type(node).FromString(node.SerializeToString())
    chain = Signer(*create_root()).sign(create_request()[0], node.id, MANAGER, "c1", timedelta(days=90))
    signed.certificate.certificate_chain = chain
    await swarm.change(signed, "status { state: NODE_STATE_DOWN silent_since { seconds: 1 } }")
    assert "certificate" not in (await swarm.said("node-down"))[0]
    assert re.search("certificate expired .* clocks", (await swarm.said("node-down", after=365 * 86400))[0])


@pytest.mark.parametrize(("exits", "since", "is_listed"), [(2, 7000, True), (2, 7400, False), (1, 10, False)])
async def test_a_service_that_keeps_completing_is_listed_however_long_it_runs(swarm, exits, since, is_listed):
    (current,) = await swarm.add(running=1)
    label = 'spec { annotations { labels { key: "com.docker.stack.namespace" value: "shop" } } }'
    await swarm.change(swarm.store.services.get("s1"), label)
    started = int(time.time() - since)
    before = Task(id="t0", service_id="s1", slot=1, desired_state=SHUTDOWN, restarts={"after_success": exits > 1})
    before.running_since.seconds = started - 3600
    await swarm.put(before)
    await swarm.change(
        current, f'replaces: "t0" restarts {{ after_success: true }} running_since {{ seconds: {started} }}'
    )
    assert ['restart: "no"' in line for line in await swarm.said("service-repeating")] == [True] * is_listed


@pytest.mark.parametrize(("program", "fix"), [("docker-proxy", "--filter publish=80"), ("nginx", "--publish-rm")])
async def test_the_fix_of_a_port_conflict_does_not_hand_the_port_back_to_docker(swarm, program, fix):
    await swarm.add()
    await swarm.change(swarm.node("m1"), f'description {{ listeners {{ port: 80 program: "{program}" }} }}')
    await swarm.change(swarm.service("web"), "endpoint { ports { published_port: 80 } }")
    [line] = await swarm.said("port-conflict")
    assert fix in line


@pytest.mark.parametrize(("project", "fix"), [("shop", "flota stack hand-back shop"), ("blog", "stop Docker's")])
async def test_the_fix_of_a_port_conflict_does_not_stop_a_project_that_was_handed_back(swarm, project, fix):
    await swarm.add()
    described = f'description {{ listeners {{ port: 80 program: "docker-proxy" }} handed_back: "{project}" }}'
    await swarm.change(swarm.node("m1"), described)
    label = 'spec { annotations { labels { key: "com.docker.stack.namespace" value: "shop" } } }'
    await swarm.change(swarm.service("web"), f"endpoint {{ ports {{ published_port: 80 }} }} {label}")
    [line] = await swarm.said("port-conflict")
    assert fix in line
