"""Keeps the only writer of a bind mount, or the replicas that share it, on the node that has its files. Pure.

That node is the bind source's home. The `device` of a volume counts as a bind source. A task that has to leave its home
goes only to a node on which the source is shared storage, or which the user has allowed. tracking/bind_tracker.py
stores the homes and asks the nodes. See docs/reference/volumes.md.
"""

import copy
import hashlib
from collections.abc import Collection, Iterable, Iterator, Sequence

from flota.manager.eligibility.demand import Binding
from flota.manager.homes.states import lineages
from flota.manager.reports.availability import availability, awaits_reboot
from flota.manager.store import ReadTables
from flota.specs.access.ownership import STACK
from flota.specs.constraints import placement_selects
from flota.specs.nodes.node_names import node_name
from flota.specs.services.replicas import has_one_replica, max_replicas, replicas_of
from flota.specs.services.task_templates import expand, has_former_slice
from flota.specs.sort_keys import slot_order
from flota.specs.task_states import is_release, is_replica, is_wanted, template_slot
from flota.specs.volumes.claims import claims_of
from flota.specs.volumes.copies import is_leased
from flota.specs.volumes.failover import may_leave
from flota.specs.volumes.host_paths import data_device
from flota.specs.volumes.writers import is_only_writer, on_loss
from flota.v1.objects_pb2 import BindHome, Node, Service, Task
from flota.v1.types_pb2 import Mount, NodeAvailability, NodeState, OnLoss, PortConfig, TaskState


def homes_of(task: Task, tables: ReadTables) -> list[BindHome]:
    """Return the homes of the bind sources that the task writes alone, shares with all replicas, or would create.

    Some of these homes may not be stored yet.
    """
    mounts = [*claims_of(task).binds.touched.mounts, *_devices(task, tables)]
    if not mounts or (service := tables.services.get(task.service_id)) is None:
        return []
    paths = dict.fromkeys(expand(one.source, task, None) for one in mounts if is_only_writer(service.spec, one))
    homes = {path: _home(path, task, service, tables) for path in paths}
    for mount in mounts:
        path = expand(mount.source, task, None)
        if path not in paths and not mount.read_only:
            homes[path] = _home_of_replicas(path, task, service, tables)
        is_created = mount.bind_create_source and has_one_replica(service.spec)
        if (is_created or path in paths) and homes.get(path) is None:
            homes[path] = _home_in_stack(path, task, service, tables, is_created=is_created)
    return [home for home in homes.values() if home is not None]


def _home_of_replicas(path: str, task: Task, service: Service, tables: ReadTables) -> BindHome | None:
    """Return the path's home if all replicas write to one node's directory.

    That is so if they began as one, or if all of them run there. Once one has started on another node, the path is
    shared storage or each node has its own.
    """
    spec, name = service.spec, service.spec.annotations.name
    needs_own_node = spec.task.placement.max_replicas == 1 or any(
        port.publish_mode == PortConfig.PUBLISH_MODE_HOST and port.published_port for port in spec.endpoint.ports
    )
    if not spec.HasField("replicated") or needs_own_node or may_leave(spec):
        return None
    if tables.bind_homes.get(spread_id(service, path)) is not None:
        return None
    stored = stored_home(name, path, tables)
    if not (node_id := stored.node_id if stored is not None else task.node_id):
        return None
    tasks = tables.tasks.by("service", service.id)
    for one in (one for one in tasks if one.node_id and one.node_id != node_id):
        is_news = stored is None or is_wanted(one) or one.meta.created_index > stored.meta.version.index
        if is_news and is_replica(one) and _has_started(one):
            return None
    if stored is not None or (node := tables.nodes.get(node_id)) is None:
        return stored
    if sum(map(_runs, filter(is_replica, tasks))) < max(replicas_of(service), 2):
        return None
    return home_on(node, name, path)


def newly_spread(task: Task, tables: ReadTables) -> list[BindHome]:
    """Return a record without a node for each path that the task and a replica on another node write to.

    The record outlasts the task history. Without it, replicas that a drain has put on one node would get a home there.
    """
    service = tables.services.get(task.service_id)
    if service is None or not service.spec.HasField("replicated") or not (is_replica(task) and _runs(task)):
        return []
    mounts = (one for one in _data_mounts(task, tables) if not is_only_writer(service.spec, one))
    paths = {expand(one.source, task, None) for one in mounts}
    if not (new := {path for path in paths if tables.bind_homes.get(spread_id(service, path)) is None}):
        return []
    replicas = filter(is_replica, tables.tasks.by("service", service.id))
    spread = {path for one in replicas if one.node_id != task.node_id and _runs(one) for path in paths_of(one, tables)}
    name = service.spec.annotations.name
    return [BindHome(id=spread_id(service, path), service=name, path=path) for path in sorted(new & spread)]


def spread_id(service: Service, path: str) -> str:
    """Return the id of the record of `newly_spread`. Unlike a home, that record ends with its service."""
    return _id_of(f"{service.id} spread", path)


def _devices(task: Task, tables: ReadTables) -> Iterator[Mount]:
    """Yield a bind mount for each written volume whose `device` is a path. A cache or a lease lets the task leave."""
    for mount in claims_of(task).volumes.written.mounts:
        options = mount.volume_driver.options or lineages.options_of(expand(mount.source, task, None), tables)
        if not (device := data_device(options)) or is_leased(mount):
            continue
        if on_loss(mount, next((cluster.spec for cluster in tables.clusters), None)) != OnLoss.ON_LOSS_EMPTY:
            yield Mount(type=Mount.TYPE_BIND, source=device, target=mount.target)


def may_have_homes(task: Task, tables: ReadTables) -> bool:
    """Whether the task has a mount to which this module applies."""
    return bool(claims_of(task).binds.touched) or any(_devices(task, tables))


def _home_in_stack(path: str, task: Task, service: Service, tables: ReadTables, *, is_created: bool) -> BindHome | None:
    """Return the path's newest home among the stack's removed services, which include this one under an earlier name.

    If the task would create the path, the existing services count too, so that no second, empty directory appears.
    """
    if not (stack := service.spec.annotations.labels.get(STACK)):
        return None
    homes = [one for one in tables.bind_homes if one.path == path and one.service.startswith(f"{stack}_")]
    homes = [one for one in homes if one.node_id and (is_created or tables.services.by_name(one.service) is None)]
    allowed = (one for one in homes if (node := tables.nodes.get(one.node_id)) is None or placement_selects(task, node))
    return max(allowed, key=lambda one: one.meta.version.index, default=None)


def stored_home(service_name: str, path: str, tables: ReadTables) -> BindHome | None:
    return tables.bind_homes.get(_id_of(service_name, path))


def home_on(node: Node, service_name: str, path: str) -> BindHome:
    """Return the record that makes the node the home of a service's bind source."""
    id = _id_of(service_name, path)
    return BindHome(id=id, service=service_name, path=path, node_id=node.id, hostname=node_name(node))


def _id_of(service_name: str, path: str) -> str:
    return hashlib.sha256(f"{service_name} {path}".encode()).hexdigest()[:25]


def paths_of(task: Task, tables: ReadTables) -> set[str]:
    """The bind sources in which the task may keep data."""
    return {expand(mount.source, task, None) for mount in _data_mounts(task, tables)}


def _data_mounts(task: Task, tables: ReadTables) -> list[Mount]:
    return [*claims_of(task).binds.written.mounts, *_devices(task, tables)]


def _home(path: str, task: Task, service: Service, tables: ReadTables) -> BindHome | None:
    """Return the path's home: the node of the last task that ran with the path.

    The stored home outlasts the task history, but may be out of date.
    """
    name = service.spec.annotations.name
    stored = stored_home(name, path, tables)
    if not max_replicas(service.spec):
        # The replicas that a scale to 0 has yet to stop may be several, on as many nodes.
        return stored
    # The first release command may have prepared the directory. Ignore its node if the service has volumes: the
    # command's placement ignores volumes, and they take precedence.
    follows_release = stored is None and not claims_of(service).volumes.mounts

    def counts(one: Task) -> bool:
        is_writer = is_replica(one) or (follows_release and is_release(one))
        if not is_writer or one.desired_state == TaskState.TASK_STATE_REMOVE or not _has_started(one):
            return False
        is_news = stored is None or _runs(one) or one.meta.created_index > stored.meta.version.index
        return is_news and tables.nodes.get(one.node_id) is not None and path in paths_of(one, tables)

    slotless = Task(spec=task.spec, service_annotations=task.service_annotations, slice_ends=has_former_slice(task))
    if task.HasField("template_limits"):
        slotless.template_limits.CopyFrom(task.template_limits)
    is_per_slot = path not in paths_of(slotless, tables)
    slot = service.id, template_slot(task)
    tasks = tables.tasks.by("slot", slot) if is_per_slot else tables.tasks.by("service", service.id)
    ran = list(filter(counts, tasks))
    last = max(ran, key=lambda one: (_runs(one), slot_order(one), one.id), default=None)
    # Keep the stored home while a task runs there: after a scale-down to one replica, newer replicas on other nodes may
    # not have been stopped yet.
    is_current = stored is not None and any(_runs(one) and one.node_id == stored.node_id for one in ran)
    if last is None or is_current or (node := tables.nodes.get(last.node_id)) is None:
        return stored
    return home_on(node, name, path)


def _runs(task: Task) -> bool:
    return is_wanted(task) and task.status.state == TaskState.TASK_STATE_RUNNING


def _has_started(task: Task) -> bool:
    """Whether the task may have written data. A task with a health check can write before it is RUNNING."""
    is_started = TaskState.TASK_STATE_STARTING <= task.status.state <= TaskState.TASK_STATE_COMPLETE
    return is_started or task.HasField("running_since") or bool(task.status.container.pid)


def left_homes(task: Task, volumes: Iterable[Binding], tables: ReadTables) -> list[BindHome]:
    """Return the task's bind homes if the task cannot run on them, else []. `volumes` are its volume bindings."""
    homes = homes_of(task, tables)
    node_ids = {home.node_id for home in homes}
    if len(node_ids) != 1 or any(one.node_ids and node_ids.isdisjoint(one.node_ids) for one in volumes):
        return homes
    return [] if _keeps(task, tables.nodes.get(homes[0].node_id)) else homes


def searched_homes(task: Task, volumes: Sequence[Binding], tables: ReadTables) -> list[BindHome]:
    """Return the task's bind homes if other nodes are asked for their paths, else [].

    That is for a task that cannot run on them, and for one of several replicas, which spread over shared storage.
    """
    if left := left_homes(task, volumes, tables):
        return left
    service = tables.services.get(task.service_id)
    if service is None or volumes or task.node_id or tables.tasks.get(task.id) is None or len(tables.nodes) < 2:
        return []
    is_alone = any(is_only_writer(service.spec, mount) for mount in _data_mounts(task, tables))
    return [] if is_alone or has_one_replica(service.spec) else homes_of(task, tables)


def _keeps(task: Task, node: Node | None) -> bool:
    if (
        node is None
        or node.spec.availability == NodeAvailability.NODE_AVAILABILITY_DRAIN
        or not placement_selects(task, node)
    ):
        return False
    return awaits_reboot(node) or not (node.status.state == NodeState.NODE_STATE_DOWN or node.description.shutting_down)


def candidates(task: Task, volumes: Sequence[Binding], tables: ReadTables) -> list[Node]:
    """Return the nodes that could run the task, ignoring bind sources. With `volumes`, drained nodes count too."""
    # A node that lacks a volume from `volume create --opt` would create it empty.
    names = (expand(one.source, task, None) for one in claims_of(task).volumes.mounts if not one.volume_driver.options)
    created = [name for name in names if data_device(lineages.options_of(name, tables))]
    return [
        node
        for node in tables.nodes
        if node.status.state == NodeState.NODE_STATE_READY
        and (volumes or availability(node) == NodeAvailability.NODE_AVAILABILITY_ACTIVE)
        and all(node.id in one.node_ids for one in volumes if one.node_ids)
        and all(lineages.reported(node, name) for name in created)
        and placement_selects(task, node)
    ]


def bindings(task: Task, volumes: Sequence[Binding], tables: ReadTables) -> Iterator[Binding]:
    """Yield the allowed nodes for each bind source that has a home."""
    if not (searched := searched_homes(task, volumes, tables)):
        yield from (Binding(home.path, (home.node_id,), (home.hostname,)) for home in homes_of(task, tables))
    elif not task.node_id and tables.tasks.get(task.id) is not None:
        # Other nodes are searched only for a stored task without a node. A dry run's task is not stored, so its sources
        # are assumed to be shared storage.
        found, is_searched = task.bind_search.node_ids, task.HasField("bind_search")
        obstacle = "no other available node shares it" if is_searched else "other nodes are being checked"
        if found:
            obstacle = "the other nodes that have it cannot take the task"
        # Replicas wait for the answers, or else all of them would start on the home.
        waits = not is_searched and not left_homes(task, volumes, tables)
        for home in searched:
            node_ids = () if waits else (home.node_id, *(id for id in found if id != home.node_id))
            yield Binding(home.path, node_ids, (home.hostname,), obstacle=obstacle, is_unchecked=waits)


def probe(task: Task, tables: ReadTables) -> Task:
    """Return the copy of the task that another node checks.

    That node reports a source with a home as missing, instead of counting on its creation, and describes the devices.
    """
    paths, checked = {home.path for home in homes_of(task, tables)}, copy.deepcopy(task)
    checked.spec.container.mounts.extend(_devices(task, tables))
    for mount in checked.spec.container.mounts:
        if expand(mount.source, task, None) in paths:
            mount.bind_create_source = False
    return checked


def left_behind(task: Task, node: Node, shared: Collection[str], tables: ReadTables) -> list[BindHome]:
    """Return the homes whose data the task would lack on the node. `shared` is the node's answer to `probe`."""
    service = tables.services.get(task.service_id)
    if service is None or may_leave(service.spec):
        return []
    homes = (home for home in homes_of(task, tables) if not _is_on(home, node, tables))
    return [home for home in homes if home.path not in shared]


def _is_on(home: BindHome, node: Node, tables: ReadTables) -> bool:
    """Whether the node is the home, or has taken the place of a removed home by its hostname or in a recovery."""
    if tables.nodes.get(home.node_id) is not None:
        return home.node_id == node.id
    lost = (one for cluster in tables.clusters for one in cluster.recovery.nodes if one.id == home.node_id)
    return home.hostname == node_name(node) or any(one.replacement_id == node.id for one in lost)
