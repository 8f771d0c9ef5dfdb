"""A new task learns on which ports its service listens, whatever the reason for its creation."""

import pytest

from flota.specs.networks.listening_ports import UDP
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import NodeAvailability, NodeState, TaskState
from tests.unit.manager.orchestrator.tables import FAILED, SHUTDOWN, Tables


def with_args(*args: str) -> ServiceSpec:
    return ServiceSpec(task={"container": {"args": args}}, routes=[{"host": "a"}, {"host": "b", "port": 90}])


@pytest.fixture
def tables() -> Tables:
    made = Tables()
    made.node("n1")
    made.node("n2")
    return made


def new_task(tables: Tables):
    [task] = [task for group in tables.decide().groups for task in group.create]
    return task


@pytest.mark.parametrize("reason", ["update", "crash", "drain", "lost node", "scale"])
def test_a_replacement_gets_the_ports_of_its_predecessor(tables: Tables, reason: str) -> None:
    tables.service(replicas=1, spec=with_args())
    old = tables.task(1)
    old.status.container.listening_ports[:] = [80, 443]
    match reason:
        case "update":
            tables.service(replicas=1, spec=with_args("new"))
        case "scale":
            tables.service(replicas=2, spec=with_args())
        case "crash":
            tables.turn(old, FAILED)
        case "drain":
            tables.node("n1", availability=NodeAvailability.NODE_AVAILABILITY_DRAIN)
        case "lost node":
            tables.node("n1", NodeState.NODE_STATE_DOWN)
    new = new_task(tables)
    assert (new.predecessor_ports, new.routed_ports) == ([80, 443], [80, 90])
    assert (new.awaited_ports, new.must_listen) == ([80, 443], reason == "update")


@pytest.mark.parametrize(("state", "expected"), [("TASK_STATE_STARTING", [80]), ("TASK_STATE_RUNNING", [])])
def test_a_replacement_inherits_expected_ports_only_from_a_task_that_never_started(
    tables: Tables, state: str, expected: list[int]
) -> None:
    tables.service(replicas=1)
    old = tables.task(1, TaskState.Value(state))
    old.predecessor_ports[:] = [80]
    tables.turn(old, FAILED)
    assert new_task(tables).predecessor_ports == expected


def test_a_global_task_that_returns_to_its_node_gets_the_ports_of_the_last_one(tables: Tables) -> None:
    tables.service(spec=ServiceSpec(**{"global": {}}))
    tables.node("n2", availability=NodeAvailability.NODE_AVAILABILITY_PAUSE)
    tables.task("n1", SHUTDOWN, SHUTDOWN).status.container.listening_ports[:] = [80]
    assert new_task(tables).predecessor_ports == [80]


def version(name: str, *ports: int) -> ServiceSpec:
    routes = [{"host": f"h{index}", "port": port} for index, port in enumerate(ports)]
    return ServiceSpec(task={"container": {"args": [name]}}, routes=routes, update={"parallelism": 1})


@pytest.mark.parametrize(
    ("replicas", "old_targets", "new_targets", "awaited"),
    [
        pytest.param([[4369, 5672, 2888], [4369, 5672]], [], [], [4369, 5672], id="only the leader has a port"),
        pytest.param([[80, 41234]], [], [], [80], id="ephemeral"),
        pytest.param([[50051], [50051]], [], [], [50051], id="a high port of all replicas"),
        pytest.param([[50051]], [50051], [50051], [50051], id="a high routed port"),
        pytest.param([[80], []], [], [], [], id="a passive replica"),
        pytest.param([[80, 90]], [80], [8080], [90, 8080], id="changed target"),
        pytest.param([[80]], [80], [80, 443], [80], id="added target"),
        pytest.param([[80, 90]], [80, 90], [80], [80], id="removed target"),
    ],
)
def test_a_new_version_awaits_the_common_ports(tables: Tables, replicas, old_targets, new_targets, awaited) -> None:
    tables.service(replicas=len(replicas), spec=version("old", *old_targets))
    for slot, ports in enumerate(replicas, 1):
        tables.task(slot).status.container.listening_ports[:] = ports
    tables.service(replicas=len(replicas), spec=version("new", *new_targets))
    assert new_task(tables).awaited_ports == awaited


def test_no_port_is_awaited_if_a_replica_is_passive(tables: Tables) -> None:
    tables.service(replicas=3, spec=version("old", 80))
    tables.task(1, age=900).status.container.listening_ports[:] = [80]
    tables.task(2, age=900)
    assert new_task(tables).predecessor_ports == []


def test_a_changed_route_applies_to_running_tasks_unless_they_are_outdated(tables: Tables) -> None:
    tables.service(replicas=1, spec=version("old", 81))
    old = tables.task(1)
    old.networks.add(network_id="ingress")
    for spec in (version("old", 80), version("new", 8080)):
        tables.service(replicas=1, spec=spec)
        tables.decide()
        assert list(tables.get(old).target_ports.values()) == [80]


def test_the_restart_of_an_outdated_task_keeps_its_target_ports(tables: Tables) -> None:
    tables.service(replicas=1, spec=version("old", 80))
    old = tables.task(1, FAILED)
    tables.service(replicas=1, spec=version("new", 8080))
    new = new_task(tables)
    assert (new.spec, dict(new.target_ports)) == (old.spec, dict(old.target_ports))


def test_a_new_version_gets_the_explicit_deadline_to_listen(tables: Tables) -> None:
    tables.service(replicas=1, spec=version("old", 80))
    tables.task(1).status.container.listening_ports[:] = [80]
    spec = version("new", 80)
    spec.update.deadline.seconds = 1800
    tables.service(replicas=1, spec=spec)
    assert new_task(tables).listen_deadline == 1800


def test_a_corrected_route_applies_to_an_outdated_task_that_listens_there(tables: Tables) -> None:
    tables.service(replicas=1, spec=version("old", 81))
    old = tables.task(1)
    old.status.container.listening_ports[:] = [80]
    spec = version("new", 80)
    spec.update.order = spec.update.ORDER_START_FIRST
    tables.service(replicas=1, spec=spec)
    tables.decide()
    assert list(tables.get(old).target_ports.values()) == [80]


def test_a_published_udp_port_is_awaited_only_by_workers_that_know_it(tables: Tables) -> None:
    ports = [{"protocol": "PROTOCOL_UDP", "target_port": 53}]
    tables.service(replicas=2, spec=ServiceSpec(endpoint={"ports": ports}))
    tables.task(1).status.container.listening_udp_ports[:] = [53]
    new = new_task(tables)
    assert (new.awaited_ports, new.predecessor_ports) == ([UDP + 53], [])
