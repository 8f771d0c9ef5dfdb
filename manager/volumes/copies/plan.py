"""Which volumes are copied, to which nodes, and when their copies are behind. Pure; times are wall seconds."""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice

from flota.manager.clocks.clock import seconds, timestamp
from flota.manager.eligibility.eligibility import next_task, selection_of, why_excluded
from flota.manager.homes.placement.homes import mounting_in, own_home
from flota.manager.homes.states import lineages
from flota.manager.store import ReadTables, Transaction
from flota.specs.messages.diagnostics import Wording, write_field
from flota.specs.services.task_templates import example_task, expand
from flota.specs.task_states import template_slot
from flota.specs.volumes.claims import all_mounts
from flota.specs.volumes.copies import every, is_copied
from flota.specs.volumes.states import newest_first, of_sync_cycle
from flota.specs.volumes.writers import is_global
from flota.v1.objects_pb2 import Node, Service, Task, VolumeCopy, VolumeHome, VolumeMove
from flota.v1.types_pb2 import Mount, NodeAvailability, NodeState

# Seconds for which a down node remains a copy holder, since a new copy elsewhere transfers the whole volume.
_DOWN_GRACE = 60.0
# A copy is behind once it is older than both _PERIODS sync periods and _LEAST_AGE seconds.
_PERIODS, _LEAST_AGE = 3, 15.0


@dataclass(frozen=True)
class Group:
    """The copied volumes of one slot of a service. They are frozen, copied and promoted together."""

    service: Service
    slot: int
    # One of the volumes' mounts. All of them have the same copy settings.
    mount: Mount
    homes: tuple[VolumeHome, ...]

    @property
    def key(self) -> tuple[tuple[str, str, int], ...]:
        """An identifier that changes when any of the homes changes its node or epoch."""
        return tuple((home.id, home.node_id, home.epoch) for home in self.homes)

    @property
    def node_id(self) -> str:
        return self.homes[0].node_id


def groups(services: Iterable[Service], tables: ReadTables) -> Iterator[Group]:
    """Yield the groups of copied volumes. A volume that several services copy belongs to the first one's group."""
    seen: set[str] = set()
    for service in sorted(services, key=lambda one: one.id):
        mounts = list(filter(is_copied, all_mounts(service)))
        slots = {1, *(task.slot for task in tables.tasks.by("service", service.id))} if mounts else ()
        for slot in sorted(slots):
            task = example_task(service, slot=slot)
            names = sorted({expand(mount.source, task, None) for mount in mounts})
            found = (own_home(name, service.spec.annotations.name, tables) for name in names)
            homes = tuple(home for home in found if home is not None and home.id not in seen)
            seen.update(home.id for home in homes)
            if homes:
                yield Group(service, slot, mounts[0], homes)


def common_copies(homes: Iterable[VolumeHome]) -> list[VolumeCopy]:
    """Return the copies that have all these volumes from the same sync cycle, newest first."""
    first, *others = homes
    return [
        copy
        for copy in first.copies
        if all(
            any((one.node_id, one.serial) == (copy.node_id, copy.serial) for one in other.copies) for other in others
        )
    ]


def move_target(home: VolumeHome) -> str:
    """Return the id of the node to which the volume is moving, or "". That node gets no sync cycles meanwhile."""
    return home.move.target_id if home.move.phase in (VolumeMove.PHASE_COPYING, VolumeMove.PHASE_STOPPING) else ""


def is_handed_over(home: VolumeHome) -> bool:
    """Whether the writer is stopped for a move or an in-place restore, which a sync cycle must not delay."""
    return home.move.phase == VolumeMove.PHASE_STOPPING or home.restore.active


def is_ready(node: Node | None) -> bool:
    """Whether the node exists and is READY."""
    return node is not None and node.status.state == NodeState.NODE_STATE_READY


def reports(node: Node, name: str) -> bool:
    """Whether the node reports a volume of that name."""
    return any(volume.name == name for volume in node.description.volumes)


def reports_copy(node: Node, home: VolumeHome) -> bool:
    """Whether the node reports a copy of the volume. An interrupted promotion has given it the volume's name."""
    if reports(node, f"{home.name}.copy"):
        return True
    volume = lineages.reported(node, home.name)
    return volume is not None and any(copy.node_id == node.id and volume.epoch >= copy.epoch for copy in home.copies)


def is_active(node: Node) -> bool:
    """Whether the node is neither paused nor drained."""
    return node.spec.availability == NodeAvailability.NODE_AVAILABILITY_ACTIVE


def why_no_failover(task: Task, node: Node, tables: ReadTables) -> str:
    """Return why the task could not start from a copy on the node, or an empty string."""
    if lineages.is_read_only(node):
        return "its disk is read-only"
    return why_excluded(task, node, tables) or ("" if is_active(node) else "it is not active")


def next_user(service: Service, home: VolumeHome, tables: ReadTables) -> Task:
    """Return the service's task that would use the volume after a failover."""
    slot = next(map(template_slot, mounting_in(home.name, service, tables)), 1)
    return next_task(service, slot or 1, home.node_id)


def _other_users(group: Group, tables: ReadTables) -> tuple[list[Task], list[Task]]:
    """Return the tasks of other services that follow the group's volumes: the writers, and the readers."""
    writers: dict[str, Task] = {}
    readers: dict[str, Task] = {}
    for home in group.homes:
        recorded = filter(None, map(tables.services.by_name, home.writers))
        for service in (*recorded, *tables.services.by("volume", home.name)):
            if service.id != group.service.id and not is_global(service.spec):
                users = writers if service.spec.annotations.name in home.writers else readers
                users[service.id] = next_user(service, home, tables)
    return list(writers.values()), list(readers.values())


def copy_holders(group: Group, tables: ReadTables, now: float, failing: Collection[str] = ()) -> list[Node]:
    """Choose the nodes that should hold copies. A node with a copy stays a holder during a short outage.

    A node that could not start the volumes' writers is the last choice, after one that could not start their readers.
    It gets no new copy if it is not active, or if the service's own placement excludes it.
    """
    has_copy = {copy.node_id for home in group.homes for copy in home.copies}
    load = Counter(copy.node_id for home in tables.volume_homes for copy in home.copies)
    overwritten = {move_target(home) for home in group.homes}
    task = next_task(group.service, group.slot, group.node_id)
    is_selected = selection_of(task)

    def has_files(node: Node) -> bool:
        return node.id in has_copy or is_retiring(node, group) or reports(node, f"{group.homes[0].name}.copy")

    def is_candidate(node: Node) -> bool:
        if node.id == group.node_id or node.id in overwritten:
            return False
        if not is_ready(node):
            is_gone = node.status.state == NodeState.NODE_STATE_DOWN and now > seconds(node.status.since) + _DOWN_GRACE
            return node.id in has_copy and not is_gone
        return is_active(node) or has_files(node)

    def rank(node: Node) -> tuple[bool, bool, bool, int, str]:
        return node.id in failing, node.id not in has_copy, not has_files(node), load[node.id], node.id

    candidates, wanted = sorted(filter(is_candidate, tables.nodes), key=rank), group.mount.volume_copies - 1

    def first_able(tasks: list[Task]) -> set[str]:
        selected = filter(is_selected, candidates)
        able = (node.id for node in selected if not any(why_no_failover(user, node, tables) for user in tasks))
        return set(islice(able, wanted))

    writers, readers = _other_users(group, tables)
    for_writers = first_able([task, *writers])
    for_all = first_able([task, *writers, *readers]) if readers else for_writers
    candidates.sort(key=lambda node: (node.id in failing, node.id not in for_all, node.id not in for_writers))
    # This runs after each change of the store, so the filters see only as many nodes as are needed.
    allowed = (node for node in candidates if not is_ready(node) or has_files(node) or is_selected(node))
    return list(islice(allowed, wanted))


def oldest_allowed(mount: Mount) -> float:
    """Return the age in seconds at which a copy counts as lagging."""
    return max(_PERIODS * every(mount), _LEAST_AGE)


def is_retiring(node: Node, group: Group) -> bool:
    """Whether a move is about to turn the volume's former directory on this node into the node's copy."""
    return any(home.move.phase == VolumeMove.PHASE_ARRIVED and home.move.source_id == node.id for home in group.homes)


def why_no_round(group: Group, tables: ReadTables) -> str:
    """Return why the home cannot run a sync cycle, or an empty string if it can."""
    node, first = tables.nodes.get(group.node_id), group.homes[0]
    if any(home.node_id != group.node_id for home in group.homes):
        return f"the volumes of its task are on different nodes: {', '.join(home.name for home in group.homes)}"
    if node is None or not is_ready(node):
        return f"its home {first.hostname} " + ("was removed" if node is None else "does not answer")
    for home in group.homes:
        if fault := lineages.why_no_snapshot(home, node):
            return f"the storage of volume {home.name} on {home.hostname} {fault}"
    missing = [home.name for home in group.homes if not reports(node, home.name)]
    return f"its home {first.hostname} has no volume {missing[0]}" if missing else ""


def problem(group: Group, tables: ReadTables, holders: list[Node], fault: str, since: float, now: float) -> str:
    """Return why the copies are behind, or an empty string.

    `fault` is the last sync cycle's error, and `since` is when replication of the group started.
    """
    limit, wanted = oldest_allowed(group.mount), group.mount.volume_copies - 1
    copies = [copy for copy in common_copies(group.homes) if tables.nodes.get(copy.node_id) is not None]
    if sum(now - seconds(copy.taken_at) <= limit for copy in copies) >= wanted:
        return ""
    if now - since <= limit and not group.homes[0].copy_trouble:
        return ""
    if why := why_no_round(group, tables):
        return why
    if len(holders) < wanted and any(map(move_target, group.homes)):
        return "it is being moved to a node that has a copy, or would get one"
    if len(holders) < wanted:
        return f"{wanted} other nodes are needed that are active and may run the service; there are {len(holders)}"
    if unreachable := [node.description.hostname for node in holders if not is_ready(node)]:
        return f"{', '.join(unreachable)} does not answer"
    return fault or f"a sync cycle takes longer than {limit:g} s"


def changed(home: VolumeHome) -> VolumeHome:
    """A copy of the message, to be written."""
    copy = VolumeHome()
    copy.CopyFrom(home)
    return copy


def set_copies(home: VolumeHome, copies: Iterable[VolumeCopy]) -> None:
    """Replace the home's copies in place."""
    ordered = VolumeHome(copies=newest_first(copies, of_sync_cycle))
    del home.copies[:]
    home.copies.extend(ordered.copies)


def record(
    tx: Transaction, group: Group, nodes: Collection[Node], kept: Collection[str], serial: int, at: float
) -> bool:
    """Record that `nodes` have the state of a sync cycle that began at `at`. Return False if a home has changed since.

    Older copies are forgotten once all nodes in `kept` have this state.
    """
    homes = [tx.volume_homes.get(home.id) for home in group.homes]
    if tuple((home.id, home.node_id, home.epoch) for home in homes if home is not None) != group.key:
        return False
    for home in filter(None, homes):
        reached = [node for node in nodes if node.id != move_target(home)]
        fresh = [
            VolumeCopy(
                node_id=node.id, hostname=node.description.hostname, epoch=home.epoch, serial=serial,
                taken_at=timestamp(at),
            )
            for node in reached
        ]  # fmt: skip
        ids = {node.id for node in reached}
        is_complete = ids.issuperset(kept) and len(ids) >= group.mount.volume_copies - 1
        older = [] if is_complete else [copy for copy in home.copies if copy.node_id not in ids]
        written = changed(home)
        set_copies(written, [*fresh, *older])
        tx.update(written)
    return True


def has_problem(home: VolumeHome, text: Wording, full_node_ids: Sequence[str]) -> bool:
    """Whether `set_problem` would change nothing."""
    return home.copy_trouble == str(text) and list(home.full_node_ids) == list(full_node_ids)


def set_problem(tx: Transaction, group: Group, text: Wording, full_node_ids: Sequence[str] = ()) -> None:
    """Store why the copies are behind, and which nodes have no space for them."""
    for home in filter(None, (tx.volume_homes.get(one.id) for one in group.homes)):
        if not has_problem(home, text, full_node_ids):
            written = changed(home)
            write_field(written, "copy_trouble", text)
            written.full_node_ids[:] = full_node_ids
            tx.update(written)


def is_wanted_copied(home: VolumeHome, tables: ReadTables) -> bool:
    """Whether a writer of the volume may ask for copies of it."""
    writers = filter(None, map(tables.services.by_name, home.writers))
    mounts = (mount for writer in writers for mount in all_mounts(writer) if is_copied(mount))
    return any("{{" in mount.source or mount.source == home.name for mount in mounts)


def is_copied_no_longer(home: VolumeHome, tables: ReadTables) -> bool:
    """Whether the home has copies that its writers no longer request. Copies stay recorded while there is no writer."""
    if lineages.is_abandoned(home):
        # Its only copy is the later state that a user has chosen.
        return False
    has_writer = any(tables.services.by_name(writer) is not None for writer in home.writers)
    return has_writer and bool(home.copies) and not is_wanted_copied(home, tables)


def tidy(tx: Transaction, home_id: str) -> None:
    """Clean up a volume that is no longer replicated: clear its lag problem, and forget unwanted copies."""
    if (home := tx.volume_homes.get(home_id)) is not None:
        written = changed(home)
        write_field(written, "copy_trouble", "")
        del written.full_node_ids[:]
        if is_copied_no_longer(home, tx):
            del written.copies[:]
        if written != home:
            tx.update(written)
