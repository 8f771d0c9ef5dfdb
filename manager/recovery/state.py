"""Turns the state in a backup into the first state of a recovery. Pure.

The change is made before a manager starts, so no control loop sees the lost nodes, and no task starts before its data
is restored.
"""

from collections import defaultdict
from collections.abc import Sequence

from flota.manager.ca.service import refusing
from flota.manager.recovery.interrupted_runs import end_interrupted_runs
from flota.specs import features
from flota.specs.services.service_tasks import has_done_its_work, is_job
from flota.specs.services.slice_meaning import record_in_backup
from flota.specs.task_states import is_replica, is_terminal
from flota.v1.objects_pb2 import Cluster, FirewallExemptions, Node, Service, Task, VolumeHome
from flota.v1.recovery_pb2 import Recovery
from flota.v1.store_pb2 import StoreSnapshot
from flota.v1.types_pb2 import TaskState


def prepare_state(data: bytes, recovery: Recovery, now: float) -> bytes:
    """Remove nodes and unfinished tasks from the serialized StoreSnapshot `data`, and put every service on hold."""
    state = StoreSnapshot.FromString(data)
    record_in_backup(state)
    end_interrupted_runs(state, now)
    nodes = [one.node for one in state.objects if one.HasField("node")]
    services = {one.service.id: one.service for one in state.objects if one.HasField("service")}
    tasks = defaultdict(list)
    for one in state.objects:
        if one.HasField("task"):
            tasks[one.task.service_id].append(one.task)
    prepared = StoreSnapshot(events=state.events)
    for one in state.objects:
        match one.WhichOneof("kind"):
            case "node" | "problem" | "rollout":
                continue
            case "task" if not _is_finished(one.task, services.get(one.task.service_id)):
                continue
            case "bind_home" if recovery.drill:
                # A drill tests only the backups, which do not contain bind mounts. Drop the record of their nodes.
                continue
            case "cluster":
                _prepare_cluster(one.cluster, nodes, recovery, now)
            case "service":
                _hold(one.service, tasks[one.service.id], recovery.drill)
            case "volume_home":
                _forget_copies(one.volume_home)
            case "backup_status":
                # A user has chosen this backup, so later ones may expire.
                one.backup_status.ClearField("history")
        prepared.objects.append(one)
    return prepared.SerializeToString()


def _is_finished(task: Task, service: Service | None) -> bool:
    """Whether the task records work that must not be repeated, such as a job or a release command that has run."""
    if service is None or not is_terminal(task):
        return False
    return is_job(service) or not is_replica(task) or has_done_its_work(service, task)


def _prepare_cluster(cluster: Cluster, nodes: Sequence[Node], recovery: Recovery, now: float) -> None:
    for node in nodes:
        cluster.CopyFrom(refusing(cluster, node, now))
    cluster.recovery.CopyFrom(recovery)
    # Raising the feature level is safe, because the recovered swarm's only manager runs this release.
    cluster.feature_level = max(cluster.feature_level, features.LEVEL)
    # The exceptions were for the lost machines' firewalls. An empty list also keeps the leader from recording new ones.
    cluster.firewall_exemptions.CopyFrom(FirewallExemptions())
    cluster.ClearField("floating_addresses")
    cluster.ClearField("floating_address_successors")


def _hold(service: Service, tasks: Sequence[Task], is_drill: bool) -> None:
    service.recovery_hold.reason = "the recovery of the swarm"
    service.ClearField("only_copies")
    if is_drill:
        service.ClearField("rerun")
    elif service.HasField("rerun"):
        # The rerun of an earlier recovery has not succeeded, so it is still owed.
        service.rerun.task_id = ""
    has_slot_volumes = any(".Task.Slot" in mount.source for mount in service.spec.task.container.mounts)
    if has_slot_volumes and service.spec.HasField("replicated") and not is_job(service):
        wanted = (task for task in tasks if is_replica(task) and task.desired_state <= TaskState.TASK_STATE_RUNNING)
        earlier = service.recovery_hold.slots or service.recovered_slots
        service.recovery_hold.slots[:] = sorted({task.slot for task in wanted} or earlier)


def _forget_copies(home: VolumeHome) -> None:
    home.ClearField("move")
    home.ClearField("copies")
    home.ClearField("later_states")
    home.ClearField("copy_trouble")
    home.ClearField("copy_trouble_diagnostic")
    home.ClearField("former_homes")
    home.ClearField("promoted")
