"""The steps that `flota upgrade --check` finds in a swarm."""

import pytest

from flota.admin.upgrade.user_steps import user_steps
from flota.v1.objects_pb2 import Node, Service, Task

BIND = {"type": "TYPE_BIND", "source": "/srv/uploads", "target": "/uploads"}


@pytest.mark.parametrize(
    ("mount", "nodes", "rest", "is_named"),
    [
        (BIND, "aa", {}, True),
        (BIND, "ab", {}, False),
        (BIND, ["", ""], {}, False),
        (BIND | {"read_only": True}, "aa", {}, False),
        (BIND | {"source": "/srv/{{.Task.Slot}}"}, "aa", {}, False),
        (BIND | {"source": "/var/run/docker.sock"}, "aa", {}, False),
        (BIND, "aa", {"lost_after": {"duration": {"seconds": 15}}}, False),
    ],
)
def test_replicas_that_write_to_one_directory_of_a_node_are_named(mount, nodes, rest, is_named):
    spec = {"annotations": {"name": "web"}, "replicated": {"replicas": 2}, "task": {"container": {"mounts": [mount]}}}
    tasks = [
        Task(service_id="s", slot=slot, node_id=node, desired_state="TASK_STATE_RUNNING")
        for slot, node in enumerate(nodes, 1)
    ]
    steps = list(user_steps([Service(id="s", spec=spec | rest)], tasks, []))
    remedy = "create the path on the other nodes, and run: flota service update --lost-after 15s web"
    assert [step.partition("disposable, ")[2] for step in steps] == [remedy] * is_named


@pytest.mark.parametrize(("name", "is_named"), [("web.saved-20270101-120000-ab12", True), ("saved-games", False)])
def test_saved_volumes_are_named(name, is_named):
    steps = user_steps([], [], [Node(description={"volumes": [{"name": name}]})])
    assert [name in step for step in steps] == [True] * is_named
