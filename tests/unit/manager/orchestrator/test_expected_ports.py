"""A new task learns on which ports its predecessor listened, whatever the reason for the replacement."""

import pytest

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


@pytest.mark.parametrize("reason", ["update", "crash", "drain", "lost node"])
def test_a_replacement_gets_the_ports_of_its_predecessor(tables: Tables, reason: str) -> None:
    tables.service(replicas=1, spec=with_args())
    old = tables.task(1)
    old.status.container.listening_ports[:] = [80, 443]
    match reason:
        case "update":
            tables.service(replicas=1, spec=with_args("new"))
        case "crash":
            tables.turn(old, FAILED)
        case "drain":
            tables.node("n1", availability=NodeAvailability.NODE_AVAILABILITY_DRAIN)
        case "lost node":
            tables.node("n1", NodeState.NODE_STATE_DOWN)
    new = new_task(tables)
    assert (new.predecessor_ports, new.routed_ports) == ([80, 443], [80, 90])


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
    tables.task("n2")
    tables.task("n1", SHUTDOWN, SHUTDOWN).status.container.listening_ports[:] = [80]
    assert new_task(tables).predecessor_ports == [80]
