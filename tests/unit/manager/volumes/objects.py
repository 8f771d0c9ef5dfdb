"""Builds stores for tables of cases.

Each store begins with the nodes a, b and c, and the service `db`, whose volume `data` has its home on a. A case lists
the objects that differ. Keywords are paths of fields, such as `status__state`; a time is a number of seconds.
"""

import asyncio
import copy
from contextlib import asynccontextmanager
from typing import NamedTuple

import pytest
from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

from flota.base.background import cancel
from flota.manager.store import LocalProposer, Store
from flota.rpc.errors import FlotaError
from flota.simulation.virtual_time import VirtualClock
from flota.specs.features import LEVEL
from flota.specs.syntax.mounts import parse_mount
from flota.v1.objects_pb2 import Cluster, Node, Service, Task, VolumeCopy, VolumeHome, VolumeMove
from flota.v1.types_pb2 import NodeAvailability, NodeState, OnLoss, TaskState, Volume

CLOCK, NOW = VirtualClock(), int(VirtualClock.EPOCH)
READY, DOWN, UNKNOWN = NodeState.NODE_STATE_READY, NodeState.NODE_STATE_DOWN, NodeState.NODE_STATE_UNKNOWN
PENDING, ASSIGNED = TaskState.TASK_STATE_PENDING, TaskState.TASK_STATE_ASSIGNED
STARTING, RUNNING = TaskState.TASK_STATE_STARTING, TaskState.TASK_STATE_RUNNING
COMPLETE, SHUTDOWN = TaskState.TASK_STATE_COMPLETE, TaskState.TASK_STATE_SHUTDOWN
FAILED, REMOVE = TaskState.TASK_STATE_FAILED, TaskState.TASK_STATE_REMOVE
COPYING, STOPPING, ARRIVED = VolumeMove.PHASE_COPYING, VolumeMove.PHASE_STOPPING, VolumeMove.PHASE_ARRIVED
DRAINED = {"spec__availability": NodeAvailability.NODE_AVAILABILITY_DRAIN}
PAUSED = {"spec__availability": NodeAvailability.NODE_AVAILABILITY_PAUSE}
SHUTTING_DOWN = {"description__shutting_down": True}
NFS = {"type": "nfs", "device": ":/export"}


def changed(message, **fields):
    """Return a copy with these fields replaced. None clears a field."""
    result = copy.deepcopy(message)
    for path, value in fields.items():
        *parents, name = path.split("__")
        parent = result
        for field in parents:
            parent = getattr(parent, field)
        is_time = isinstance(getattr(parent, name), Timestamp | Duration) and isinstance(value, int)
        parent.ClearField(name)
        parent.MergeFrom(type(parent)(**{name: {"seconds": value} if is_time else value}))
    return result


def cluster(on_loss=OnLoss.ON_LOSS_WAIT, **fields):
    return changed(Cluster(id="swarm", feature_level=LEVEL, spec={"volume_on_loss": on_loss}), **fields)


def volume(name="data", **fields):
    return changed(Volume(name=name, created_at={"seconds": 100}, generation=1), **fields)


def node(name, *volumes, state=READY, **fields):
    description = {"hostname": name}
    description["volumes"] = [volume(given) if isinstance(given, str) else given for given in volumes]
    return changed(Node(id=name, description=description, status={"state": state, "since": {"seconds": NOW}}), **fields)


def service(name="db", *mounts, replicas=1, where="", **fields):
    """Each mount is "SOURCE[,OPTIONS]". `replicas` of None make the service global, and `where` is a constraint."""
    mode = {"global": {}} if replicas is None else {"replicated": {"replicas": replicas}}
    result = Service(id=name, spec={"annotations": {"name": name}, **mode})
    for number, text in enumerate(mounts or ["data"]):
        kind = "bind" if text.startswith("/") else "volume"
        result.spec.task.container.mounts.append(parse_mount(f"type={kind},target=/{number},source={text}"))
    result.spec.task.placement.constraints.extend([where] if where else [])
    return changed(result, **fields)


DB = service()


def task(node_id="a", state=None, desired=RUNNING, *, of=DB, **fields):
    """A running task, or a pending one if `node_id` is empty."""
    result = Task(id=f"{of.id}@{node_id}", service_id=of.id, node_id=node_id, spec=of.spec.task, desired_state=desired)
    result.slot, result.status.state = int(not of.spec.HasField("global")), state or (RUNNING if node_id else PENDING)
    result.service_annotations.CopyFrom(of.spec.annotations)
    return changed(result, **fields)


def ended(node_id="a", desired=SHUTDOWN, **fields):
    """A task that has run."""
    return task(node_id, SHUTDOWN, desired, status__container__container_id="1", running_since=1, **fields)


def home(node_id="a", name="data", **fields):
    """The home of a volume that has had data."""
    result = VolumeHome(id=name, name=name, node_id=node_id, hostname=node_id, epoch=1, used_in_epoch=1, writers=["db"])
    return changed(
        result, **{"lineage__created_at": 100, "lineage__generation": 1, "lineage_node_id": node_id} | fields
    )


def unused_home(node_id="a", **fields):
    return home(node_id, **{"lineage": None, "lineage_node_id": "", "used_in_epoch": 0} | fields)


def copy_on(node_id, serial=8, age=10, epoch=1):
    return VolumeCopy(node_id=node_id, hostname=node_id, epoch=epoch, serial=serial, taken_at={"seconds": NOW - age})


def move(phase=COPYING, **fields):
    result = VolumeMove(id="move", phase=phase, source_id="a", target_id="b", epochs={"data": 1})
    return changed(result, **{"since": NOW} | fields)


class Without(NamedTuple):
    object: Message


NO_HOME, NO_NODE_A, NO_DB = Without(home()), Without(node("a")), Without(DB)
_INITIAL = (cluster(), node("a", "data"), node("b"), node("c"), DB, home())


def store_with(*objects):
    """An object replaces an earlier one with its id. Later objects count as newer."""
    latest = {}
    for index, given in enumerate((*_INITIAL, *objects), 1):
        if isinstance(given, Without):
            latest.pop((type(given.object), given.object.id), None)
        else:
            stored = latest[type(given), given.id] = copy.deepcopy(given)
            stored.meta.created_index = stored.meta.version.index = index
    store = Store(CLOCK)
    store.restore([], index)
    for stored in latest.values():
        store.table(type(stored)).put(stored)
    LocalProposer(store)
    return store


async def put(store, *objects):
    """Commit the objects, as `store_with` takes them."""

    def write(tx):
        for given in objects:
            message = given.object if isinstance(given, Without) else given
            stored = tx.table(type(message)).get(message.id)
            if isinstance(given, Without):
                tx.remove(stored)
            elif stored is None:
                tx.create(changed(message))
            else:
                tx.update(changed(message, meta=stored.meta))

    await store.update(write)


@asynccontextmanager
async def running(loop):
    """Run a control loop during the block, which begins after a second of virtual time."""
    background = asyncio.create_task(loop.run())
    try:
        await asyncio.sleep(1)
        yield loop
        assert not background.done(), background.exception()
    finally:
        await cancel(background)


def cases(**rows):
    """Parametrize a test by named rows. The first value of a row is `expected`, and the others are `given`."""
    return pytest.mark.parametrize(("expected", "given"), [(row[0], row[1:]) for row in rows.values()], ids=list(rows))


def refusal(function, *arguments):
    """Return the message of the call's error, or "" if it succeeds."""
    try:
        function(*arguments)
    except FlotaError as error:
        return str(error)
    return ""


async def refusal_of(call):
    try:
        await call
    except FlotaError as error:
        return str(error)
    return ""


def says(text, expected):
    """Whether the text contains the expected words, or is empty if none are expected."""
    return expected in str(text) if expected else not text
