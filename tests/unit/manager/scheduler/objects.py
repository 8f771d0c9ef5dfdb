"""Stored objects for the scheduler's tests. Keyword arguments are fields, with `__` between nested names."""

import copy
from random import Random

from flota.manager.clocks.time_slicing import do_at_once
from flota.manager.scheduler.node_snapshot import NodeSnapshot
from flota.manager.store import Store
from flota.v1.objects_pb2 import Cluster, Network, Node, Service, Task, VolumeHome
from flota.v1.types_pb2 import TaskState
from tests.unit.manager.scheduler import cluster

CPU = 10**9
NEW = {"status__state": TaskState.TASK_STATE_NEW}
PENDING = {"status__state": TaskState.TASK_STATE_PENDING}
FAILED = {"status__state": TaskState.TASK_STATE_FAILED}
UNWANTED = {"desired_state": TaskState.TASK_STATE_SHUTDOWN}
STOPPED = UNWANTED | {"status__state": TaskState.TASK_STATE_SHUTDOWN}
HOST_PORT = {"endpoint__ports": [{"published_port": 80, "publish_mode": "PUBLISH_MODE_HOST"}]}
GPU = {"spec__resources__reservations__generic": [{"kind": "gpu", "count": 1}]}
VOLUME = {"type": "TYPE_VOLUME", "source": "data", "target": "/data"}

DOWN = {"status__state": "NODE_STATE_DOWN"}
PAUSED = {"spec__availability": "NODE_AVAILABILITY_PAUSE"}
DRAINED = {"spec__availability": "NODE_AVAILABILITY_DRAIN"}
PRESSURE = {"description__pressures": ["NODE_PRESSURE_DISK"]}
SHUTTING_DOWN = {"description__shutting_down": True}
BEFORE_REBOOT = {"reboot__phase": "PHASE_MOVING"}
FLAPPING = {"status__losses": 2, "status__returned_at__seconds": 1 << 32}

_TABLES = {
    Node: "nodes",
    Task: "tasks",
    Service: "services",
    Cluster: "clusters",
    Network: "networks",
    VolumeHome: "volume_homes",
}


def changed(message, **fields):
    result = copy.deepcopy(message)
    for path, value in fields.items():
        *parents, name = path.split("__")
        parent = result
        for step in parents:
            parent = getattr(parent, step)
        parent.ClearField(name)
        parent.MergeFrom(type(parent)(**{name: value}))
    return result


def node(name, **fields):
    """Return a ready node with 4 CPUs and 4 GiB."""
    return changed(cluster.node(name, 4, 4), **fields)


def service(name, *constraints, **fields):
    spec = {"annotations": {"name": name}, "replicated": {}, "task": {"placement": {"constraints": constraints}}}
    return changed(Service(id=name, spec=spec), **fields)


def task(id, on="", *, of="web", cpus=0, gib=0, constraints=(), **fields):
    """Return a task in slot 1 that runs on the node `on`, or else is pending."""
    made = Task(id=id, service_id=of, slot=1, node_id=on, desired_state=TaskState.TASK_STATE_RUNNING)
    made.service_annotations.name = of
    made.status.state = TaskState.TASK_STATE_RUNNING if on else TaskState.TASK_STATE_PENDING
    made.spec.resources.reservations.nano_cpus = cpus * CPU
    made.spec.resources.reservations.memory_bytes = gib * cluster.GIB
    made.spec.placement.constraints.extend(constraints)
    return changed(made, **fields)


def store_of(*objects):
    """Return a store with the objects, as if they had been created in this order."""
    store = Store()
    for index, stored in enumerate(objects, 1):
        getattr(store, _TABLES[type(stored)]).put(changed(stored, meta__created_index=index))
    return store


def view_of(*objects):
    store = store_of(*objects)
    view = NodeSnapshot.empty(store, Random(1))
    do_at_once(view.read(store, store.tasks))
    return view
