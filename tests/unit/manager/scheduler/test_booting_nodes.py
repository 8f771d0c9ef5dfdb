"""After a power cut, a replacement waits for its former node while other nodes keep booting."""

import pytest

from flota.manager.scheduler.booting_nodes import BootingNodes
from tests.unit.manager.scheduler.objects import DOWN, DRAINED, UNWANTED, node, task, view_of

EXPECTED = DOWN | {"status__replace_after": {}}


def booting(boots, *objects):
    nodes = BootingNodes(view_of(*objects).nodes)
    for at in boots:
        nodes.note(node("other", status__booted_at__seconds=at))
    return nodes


@pytest.mark.parametrize(
    ("boots", "start", "end"),
    [([100], 100, 110), ([100, 110, 50], 100, 120), ([100, 111], 111, 121), (range(100, 400, 10), 100, 280)],
)
def test_each_boot_extends_the_wait_up_to_a_limit(boots, start, end):
    nodes, tasks = booting(boots, node("a", **EXPECTED)), [task("new", former_node_id="a")]
    assert [nodes.expecting(tasks, now) for now in (start - 1, start, end - 1, end)] == [[], tasks, tasks, []]
    for now, retry_at in ((end - 1, end), (end, None)):
        nodes.expire(now)
        assert nodes.retry_at == retry_at


@pytest.mark.parametrize(
    ("objects", "on", "waits"),
    [
        ([], "", False),
        ([node("a")], "", False),
        ([node("a"), task("lost", "a", set_aside={}, **UNWANTED)], "", True),
        ([node("a", **DOWN)], "", False),
        ([node("a", **EXPECTED | DRAINED)], "", False),
        ([node("a", **EXPECTED)], "a", False),
    ],
)
def test_only_a_node_that_may_return_is_waited_for(objects, on, waits):
    assert bool(booting([100], *objects).expecting([task("new", on, former_node_id="a")], 100)) == waits
