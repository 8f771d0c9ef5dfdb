"""Resolves the location in a request: its backup target, and the node that opens the repository."""

from flota.manager.access.permissions import check_stack, is_admin, needs_role, stack_of
from flota.manager.eligibility.eligibility import next_task
from flota.manager.homes.placement import homes
from flota.manager.operations.swarm.backup_targets import find_target
from flota.manager.store import Store
from flota.manager.volumes.backups.finder import services_of
from flota.manager.volumes.backups.series import planned
from flota.manager.volumes.copies.plan import is_ready, why_no_failover
from flota.rpc.auth.callers import current_caller
from flota.rpc.errors import FailedPrecondition, InvalidArgument, NotFound
from flota.specs.errors import SpecError
from flota.specs.messages.diagnostics import diagnostic_of
from flota.specs.rollout.lifecycle import runs_or_will_run
from flota.specs.rules.mounts import check_mount
from flota.v1.backups_pb2 import BackupLocation, BackupTarget
from flota.v1.objects_pb2 import Node
from flota.v1.types_pb2 import Mount, NodeAvailability, NodeState


async def permitted_target(store: Store, location: BackupLocation) -> BackupTarget:
    """Return the location's backup target, after checking the caller's right to the volume."""
    await store.catch_up()
    if location.volume:
        check_name(location.volume)
    plans = [one for one in planned(store).values() if one.volume == location.volume]
    if not is_admin(caller := current_caller()):
        own = [one.service for one in plans if one.service is not None and location.target in ("", one.plan.to)]
        if not own:
            raise needs_role(caller, "a backup that no service plans")
        for service in own:
            check_stack(caller, stack_of(service.spec.annotations), f"the volume {location.volume}")
    if location.target:
        return find_target(store, location.target)
    names = {one.plan.to for one in plans} or {target.name for target in store.backup_targets}
    if not names:
        raise FailedPrecondition("the swarm has no backup target: make one with `flota backup target create`")
    if len(names) > 1:
        raise InvalidArgument(f"no backup target is named: choose one of {', '.join(sorted(names))}")
    return find_target(store, names.pop())


def opening_node(store: Store, location: BackupLocation, target: BackupTarget, own_node_id: str) -> Node:
    """Choose the node that opens the repository.

    A directory target may exist only on the node of the last backup.
    """
    if location.node_id:
        if (node := store.nodes.get(location.node_id)) is None:
            raise NotFound.of("node", location.node_id)
        return node
    statuses = (one for one in store.backup_statuses if (one.volume, one.target) == (location.volume, target.name))
    holders = store.nodes.by("volume", location.volume)
    preferred = [*(status.node_id for status in statuses), *(node.id for node in holders), own_node_id]

    def drawbacks(node: Node) -> tuple[bool, bool]:
        # A volume that is restored on a drained node could not be used.
        is_inactive = node.spec.availability != NodeAvailability.NODE_AVAILABILITY_ACTIVE
        return node.status.state != NodeState.NODE_STATE_READY, is_inactive and not target.url.startswith("/")

    return min([*filter(None, map(store.nodes.get, preferred)), *store.nodes], key=drawbacks)


def node_for_services(store: Store, volume: str, default: Node) -> Node:
    """Choose a node that may run the volume's services. Prefer that of a waiting task, and then `default`."""
    services = services_of(volume, store)
    stored = (task for service in services for task in store.tasks.by("service", service.id))
    waiting = homes.mounting(volume, (task for task in stored if not task.node_id and runs_or_will_run(task)))
    if waiting and (planned_node := homes.node_for_restore(volume, waiting[0], store)) is not None:
        return planned_node
    ready = sorted(filter(is_ready, store.nodes), key=lambda node: (node.id != default.id, node.id))
    tasks = list(map(next_task, services))
    able = (node for node in ready if not any(why_no_failover(task, node, store) for task in tasks))
    return next(able, default) if services else default


def check_name(name: str) -> None:
    """Raise InvalidArgument unless `name` is a volume's name without templates."""
    if not name or "{{" in name:
        raise InvalidArgument.of("volume name", name, "a name without templates is needed")
    try:
        check_mount(Mount(type=Mount.TYPE_VOLUME, source=name, target="/data"))
    except SpecError as error:
        raise InvalidArgument(diagnostic_of(error)) from None
