"""The warning for tasks that a change has put behind a dead path."""

import pytest

from flota.base.condition_codes import Code
from flota.specs.services.task_warnings import about_dead_paths
from flota.v1.objects_pb2 import Node, Task


def node(name, *lost, state="NODE_STATE_READY", degraded=False, since=0):
    conditions = [{"code": Code.PATH_LOSS, "subject": other, "degraded": degraded} for other in lost]
    status = {"state": state, "since": {"seconds": since}}
    return Node(id=name, description={"hostname": name, "conditions": conditions}, status=status)


def task(node_id, slot=1, networks=({"network_id": "net"},), state="TASK_STATE_RUNNING"):
    status = {"state": state, "applied_at": {"seconds": 100}}
    fields = {"service_annotations": {"name": "web"}, "status": status, "desired_state": state}
    return Task(node_id=node_id, slot=slot, networks=networks, **fields)


@pytest.mark.parametrize("nodes", [[node("a", "b"), node("b")], [node("a", since=80), node("b", "a")]])
def test_the_pair_is_named_whichever_end_reports_it(nodes):
    assert list(about_dead_paths([task("b")], nodes)) == [
        "task web.1: traffic between the nodes a and b is lost; to find the cause: flota network doctor"
    ]


def test_many_tasks_and_paths_get_one_warning():
    [text] = about_dead_paths([task("b", 2), task("c")], [node("a", "b", "c"), node("b", "a"), node("c")])
    assert text.startswith("task web.1 and 1 more: traffic between the nodes a and b is lost, and on 1 more of")


@pytest.mark.parametrize(
    ("placed", "nodes"),
    [
        (task("c"), [node("a", "b"), node("b"), node("c")]),
        (task("b", networks=()), [node("a", "b"), node("b")]),
        (task("b", state="TASK_STATE_SHUTDOWN"), [node("a", "b"), node("b")]),
        (task("b"), [node("a", "b", degraded=True), node("b")]),
        (task("a"), [node("a", "b"), node("b", state="NODE_STATE_DOWN")]),
        (task("a"), [node("a", "removed")]),
        pytest.param(task("b"), [node("a", "b"), node("b", since=90)], id="the other node has just returned"),
        pytest.param(task("b"), [node("a", "b", since=90), node("b")], id="the reporting node has just returned"),
    ],
)
def test_no_warning_without_a_task_that_needs_a_dead_path(placed, nodes):
    assert not list(about_dead_paths([placed], nodes))
