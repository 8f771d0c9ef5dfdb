"""Which changes are events, and what the events say."""

import pytest

from flota.manager.store.schema import KINDS, word_of
from flota.manager.store.summaries import Change
from flota.specs.messages.notifications import HEARTBEAT
from flota.v1.backups_pb2 import BackupStatus
from flota.v1.following_pb2 import FollowedStack
from flota.v1.notifications_pb2 import Notifier
from flota.v1.objects_pb2 import Cluster, Config, Network, Node, Service, Task, VolumeHome

NAMED = {"annotations": {"name": "web"}}
NODES, SERVICES = {"n1": Node(description={"hostname": "w1"})}, {"s1": Service(spec=NAMED)}
TIME = {"seconds": 60}
RUN = {"iteration": 1, "state": "STATE_FAILED"}
ATTEMPT = {"error": "no space", "failed_at": TIME}


def event(old, new, action=""):
    """Return the action and the attributes that are not empty."""
    change = Change(action or ("update" if old else "create"), old, NODES.get, SERVICES.get)
    summary = KINDS[word_of(new)].summary(new, change)
    return summary and (summary[0], {key: value for key, value in summary[1].items() if value})


def task(state, exit_code=0, **fields):
    return Task(slot=1, status={"state": f"TASK_STATE_{state}", "container": {"exit_code": exit_code}}, **fields)


def node(state, **status):
    return Node(status={"state": f"NODE_STATE_{state}", "message": "why", **status})


def move(phase, **fields):
    return VolumeHome(move={"id": "m", "phase": f"PHASE_{phase}", **fields})


DOWN = {"state.old": "ready", "state.new": "down"}
SWARM = {"name": "(swarm)"}
EVENTS = [
    (None, task("RUNNING", 3, service_annotations={"name": "old"}), "running", {"name": "old.1", "service": "old"}),
    (task("RUNNING"), task("FAILED", 3), "failed", {"name": ".1", "exitCode": "3"}),
    (None, task("COMPLETE", node_id="n1"), "complete", {"name": ".1", "node": "w1", "node.id": "n1"}),
    (None, task("RUNNING", service_id="s1"), "running", {"name": "web.1", "service": "web", "service.id": "s1"}),
    (None, Service(spec={"task": {"container": {"image": "a"}}}), "create", {"image": "a"}),
    (Service(), Service(spec=NAMED), "update", {"name": "web"}),
    (Service(), Service(spec={"replicated": {"replicas": 2}}), "update", {"replicas.new": "2"}),
    (Service(), Service(update_status={"state": "STATE_PAUSED"}), "update", {"updatestate.new": "paused"}),
    (Service(), Service(schedule_status={"active": RUN}), "update", {"run.started": "manual-1"}),
    (
        Service(schedule_status={"active": RUN, "history": [{"message": "earlier"}]}),
        Service(schedule_status={"history": [{"message": "earlier"}, RUN, RUN | {"message": "why"}]}),
        "update",
        {"run.failed": "manual-1", "run.reason": "why"},
    ),
    (None, Node(spec=NAMED), "create", {"name": "web"}),
    (Node(), Node(spec=NAMED), "update", {"name": "web"}),
    (node("READY"), node("DOWN"), "update", DOWN),
    (node("READY"), node("DOWN", silent_since=TIME), "update", DOWN | {"reason": "why"}),
    (node("READY"), node("DOWN", back_by=TIME), "update", DOWN | {"reason": "why"}),
    (None, Cluster(), "create", {}),
    (Cluster(), Cluster(spec=NAMED), "update", {"name": "web"}),
    (None, Notifier(), "create", {}),
    (Notifier(), Notifier(sent_at=TIME), "update", {"delivery": "sent"}),
    (Notifier(failures=1), Notifier(sent_at=TIME, topics=[HEARTBEAT]), "update", {"delivery": "sent"}),
    (Notifier(), Notifier(failures=1), "update", {"delivery": "failed"}),
    (None, BackupStatus(failures=1), "failed", SWARM),
    (None, BackupStatus(restore_test=ATTEMPT), "verify-failed", SWARM | {"error": "no space"}),
    (BackupStatus(restore_test=ATTEMPT), BackupStatus(restore_test={"passed_at": TIME}), "verified", SWARM),
    (None, BackupStatus(last={"id": "b"}), "complete", SWARM | {"backup": "b"}),
    (None, BackupStatus(overdue=True, due_at=TIME), "overdue", SWARM | {"due": "1970-01-01T00:01:00Z"}),
    (None, move("COPYING", source_id="n1", target_id="n2"), "move", {"node.old": "w1", "node.new": "n2"}),
    (None, move("ARRIVED"), "moved", {}),
    (move("FAILED"), move("FAILED", error="why"), "move-failed", {"reason": "why"}),
    (VolumeHome(), VolumeHome(epoch=1, promoted={"node_id": "n1"}), "promote", {"age": "unknown"}),
    (
        VolumeHome(),
        VolumeHome(epoch=1, promoted={"taken_at": {}}, meta={"updated_at": TIME}),
        "promote",
        {"age": "60s"},
    ),
    (VolumeHome(former_homes=[{}, {"epoch": 2}]), VolumeHome(former_homes=[{}]), "set-aside", {"epoch": "2"}),
    (VolumeHome(), VolumeHome(copy_trouble="why"), "behind", {"reason": "why"}),
    (VolumeHome(copy_trouble="why"), VolumeHome(), "current", {}),
]


@pytest.mark.parametrize(("old", "new", "action", "attributes"), EVENTS)
def test_a_change_is_reported_once(old, new, action, attributes):
    assert event(old, new) == (action, attributes)
    assert event(new, new) is None


@pytest.mark.parametrize(
    ("old", "new", "action"),
    [
        (None, task("PREPARING"), "create"),
        (None, task("FAILED"), "remove"),
        (None, BackupStatus(failures=1), "remove"),
        (None, Config(spec={"annotations": {"labels": {"flota.stack.record": "revision"}}}), "create"),
        (None, VolumeHome(), "create"),
        (VolumeHome(), VolumeHome(epoch=1), "update"),
        (VolumeHome(promoted={"node_id": "n1"}), VolumeHome(), "update"),
        (Notifier(), Notifier(sent_at=TIME, topics=[HEARTBEAT]), "update"),
    ],
)
def test_bookkeeping_is_no_event(old, new, action):
    assert event(old, new, action) is None


def test_only_a_network_has_a_type():
    assert event(None, Network(spec=NAMED)) == ("create", {"name": "web", "type": "overlay"})
    assert event(None, Config(spec=NAMED)) == ("create", {"name": "web"})


def test_a_followed_stack_reports_a_failed_commit_once():
    failed = FollowedStack(status={"failed_commit": "abc"})
    assert event(None, failed)[1]["commit"] == "abc"
    assert event(failed, failed) is None
