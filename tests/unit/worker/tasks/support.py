"""Short ways to describe a task, and a node with some dependencies replaced."""

from dataclasses import replace

from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import TaskStatus
from flota.worker.runtime.container import Phase
from tests.unit.worker.node import RUNNING, Life, Node, found, task

ID = task().id
VOLUME = {"type": "TYPE_VOLUME", "source": "data", "target": "/data"}
CHECKED = {"test": ["CMD", "check"], "interval": {"seconds": 1}, "retries": 1}


def task_with(container=None, restart=None, **fields):
    """Return the default task with additional container settings, and with `fields` replaced."""
    result = task()
    for name in fields:
        result.ClearField(name)
    result.MergeFrom(Task(spec={"container": container, "restart": restart}, **fields))
    return result


def node_with(**dependencies):
    node = Node()
    node.parts = lambda: replace(Node.parts(node), **dependencies)
    return node


def adopted(node, assigned, prepared=None, **status):
    """Start a controller for a task whose program an earlier worker has started."""
    node.take(assigned.id)
    return Life(
        node, assigned, status=TaskStatus(**{"state": RUNNING, **status}), prepared=prepared, found=found(Phase.RUNNING)
    )
