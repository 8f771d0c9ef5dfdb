"""Which nodes can take a group of volumes with their tasks, and why others cannot. Pure."""

from collections import Counter
from collections.abc import Iterable
from contextlib import ExitStack

from flota.manager.eligibility.demand import Demand
from flota.manager.eligibility.filters import FILTERS, READY, SELECTION, first_refusal, why_refused
from flota.manager.eligibility.nodes import NodeInfo
from flota.manager.homes.states import lineages
from flota.manager.scheduler.node_snapshot import NodeSnapshot
from flota.manager.store import ReadTables
from flota.manager.volumes.handover.groups import Group, group_of
from flota.manager.volumes.handover.needs import left_data, slot_name
from flota.manager.volumes.handover.readers import is_global_reader
from flota.specs.messages.diagnostics import Wording, mention
from flota.specs.task_states import is_one_off, is_release
from flota.specs.volumes.states import is_before_copy
from flota.specs.volumes.volume_moves import is_moving, newest_state, recorded_serial
from flota.v1.objects_pb2 import Node, Task
from flota.v1.volume_transfers_pb2 import MeasureVolumesResponse


def name_of(node_id: str, tables: ReadTables) -> str:
    """Return the node's hostname for messages, or else its id."""
    node = tables.nodes.get(node_id)
    return (node.description.hostname if node is not None else "") or node_id


def misfit(group: Group, node: Node, snapshot: NodeSnapshot, tables: ReadTables) -> str:
    """Return why the node cannot run the group's tasks, or "". Tasks of other moves to the node count as load."""
    for home in group.homes:
        if any(other.node_id == node.id for other in tables.volume_homes.by("name", home.name)):
            return f"it is the home of another volume {home.name}"
    if why := left_data(group.future, node, group.homes, tables):
        return why
    info = snapshot.nodes.nodes.get(node.id)
    if info is None:
        return "it was removed"
    nodes = snapshot.nodes
    if why := why_refused(Demand(), info, nodes, [READY]):
        return why
    with ExitStack() as undo:
        for task in group.placed:
            if nodes.holds(task.id):
                undo.enter_context(nodes.without(task.id))
        for number, task in enumerate(_arriving_tasks(node.id, group, tables)):
            nodes.expect(f"arriving {number}", info, snapshot.demand_after_move(task))
            undo.callback(nodes.release, f"arriving {number}")
        return _first_refusal(group.future, info, snapshot, undo)


def _arriving_tasks(node_id: str, group: Group, tables: ReadTables) -> list[Task]:
    """Return the tasks of other moves to the node."""
    own = {home.id for home in group.homes}
    others = {home.move.id: home for home in tables.volume_homes.by("target", node_id) if home.id not in own}
    return [task for home in others.values() if is_moving(home) for task in group_of(home, tables).future]


def _first_refusal(tasks: list[Task], info: NodeInfo, snapshot: NodeSnapshot, undo: ExitStack) -> str:
    """Place the tasks on the node until `undo` is closed. Return why one of them does not fit, or ""."""
    while tasks:
        refused: list[tuple[Task, str]] = []
        for task in tasks:
            demand = snapshot.demand_after_move(task)
            starts = _starts_on_arrival(task)
            if why := why_refused(demand, info, snapshot.nodes, FILTERS if starts else SELECTION):
                refused.append((task, why))
            elif starts:
                snapshot.nodes.assume(f"moved {task.id}", info, demand)
                undo.callback(snapshot.nodes.release, f"moved {task.id}")
        if len(refused) == len(tasks):
            # A refused affinity is often only the consequence of another refusal.
            task, why = min(refused, key=lambda pair: bool(snapshot.demand_after_move(pair[0]).near))
            return f"{slot_name(task)}: {why}"
        # A task with an affinity may fit once the task that it follows is placed.
        tasks = [task for task, _ in refused]
    return ""


def _starts_on_arrival(task: Task) -> bool:
    """Whether the task needs capacity on the target.

    A hypothetical task may never run, and a move waits for the end of a job's task or a command.
    """
    ends_first = bool(task.node_id) and (task.HasField("job_iteration") or is_one_off(task) or is_release(task))
    return bool(task.id) and not ends_first


def in_order(group: Group, snapshot: NodeSnapshot, tables: ReadTables, now: float) -> list[Node]:
    """Return all other nodes, by their scores for the group's tasks. An existing copy outweighs the load.

    The node with the only complete copy ranks last. So does the previous target, after two failed moves or a failed
    start. Before them rank the nodes on which a task that is not running now could not start.
    """
    last = group.homes[0].move
    avoided = {home.copies[0].node_id for home in group.homes if len(home.copies) == 1}
    avoided.update([last.target_id] if last.failures >= 2 or last.start_failure else [])
    copies = {f"{name}.copy" for name in group.names}
    demands = [snapshot.demand_after_move(task) for task in group.future] or [Demand()]
    scorers = [snapshot.placement.scorer(demand, now) for demand in demands]
    own = {home.id for home in group.homes}
    others = {home.move.id: home for home in tables.volume_homes if is_moving(home) and home.id not in own}
    coming = [(task, home.move.target_id) for home in others.values() for task in group_of(home, tables).future]
    for scorer in scorers:
        scorer.suppose(group.node_id, -1)
        for task, target_id in coming:
            if task.service_id in (scorer.demand.service_id, *scorer.demand.peers):
                scorer.suppose(target_id, 1)
        for node_id in _nodes_of_idle_members(scorer.demand, snapshot, tables):
            scorer.suppose(node_id, 1)
    idle = [snapshot.demand_after_move(task) for task in group.future if not _starts_on_arrival(task)]
    arrivals = Counter(home.move.target_id for home in others.values())

    def rank(info: NodeInfo) -> tuple[object, ...]:
        scores = [scorer.score(info) for scorer in scorers]
        penalty = sum(score.penalty for score in scores)
        load = max(scorer.load(info, 1 + arrivals[info.id]) for scorer in scorers)
        spread = [score.spread for score in scores]
        is_unfit = any(first_refusal(demand, info, snapshot.nodes) for demand in idle)
        return info.id in avoided, is_unfit, penalty, spread, -len(copies & info.volumes), load, info.id

    return [info.node for info in sorted(snapshot.nodes.nodes.values(), key=rank) if info.id != group.node_id]


def _nodes_of_idle_members(demand: Demand, snapshot: NodeSnapshot, tables: ReadTables) -> list[str]:
    """Return the nodes that have a volume of the service or of its quorum, but no task of that volume's service."""
    node_ids = []
    for service in filter(None, map(tables.services.get, (demand.service_id, *demand.peers))):
        name = service.spec.annotations.name
        holders = {home.node_id for home in tables.volume_homes if name in home.writers and not is_moving(home)}
        present = sorted(holders & snapshot.nodes.nodes.keys())
        node_ids += [node_id for node_id in present if not snapshot.nodes.replicas(service.id, node_id)]
    return node_ids


def stuck(group: Group, source: MeasureVolumesResponse, tables: ReadTables) -> Wording:
    """Why the volumes cannot leave their node; empty if they can."""
    for name in group.names:
        if name not in source.volumes:
            return f"it has no volume {name}"
        if obstacle := source.volumes[name].obstacle:
            return obstacle
        if user := stranger(group, source.volumes[name].users, tables):
            return f"volume {name} is used by {user}, which cannot move with it"
    for home in group.homes:
        if fault := lineages.fault(home, tables.nodes.get(home.node_id) or Node()):
            advice = "; " + mention("volume promote", home.name) + " goes on from a copy" if home.copies else ""
            return f"the storage of volume {home.name} {fault}" + advice
        if is_before_copy(source.volumes[home.name], newest_state(home)):
            return f"volume {home.name} is older there than its copy, which it would replace"
    return ""


def stranger(group: Group, users: Iterable[str], tables: ReadTables) -> str:
    """Describe a user of the volume that the move would not stop, or return an empty string if there is none."""
    followers = {task.service_id for task in group.future}
    for user in users:
        if (task := tables.tasks.get(user)) is None:
            return f"container or backup {user[:16]}"
        if task.service_id not in followers and not is_global_reader(task, group.names, tables):
            return f"service {task.service_annotations.name}"
    return ""


def obstacle(target: MeasureVolumesResponse, tables: ReadTables) -> str:
    """The reason why the target cannot take the volumes even if it has the space, or ""."""
    for name, use in (*target.volumes.items(), *target.copies.items()):
        if use.obstacle:
            return use.obstacle
        for user in use.users:
            if not is_global_reader(tables.tasks.get(user), [name], tables):
                return f"it has another volume {name}, which container {user[:12]} uses"
    return ""


def kept_for_promotion(group: Group, node_id: str, target: MeasureVolumesResponse) -> int:
    """Return the extra bytes that the node needs to keep its copies intact during the move's passes."""
    kept = (home.name for home in group.homes if recorded_serial(home, node_id) and home.name in target.copies)
    return 0 if target.has_reflinks else sum(target.copies[name].bytes for name in kept)


def promised_to(node_id: str, group: Group, tables: ReadTables) -> int:
    """The size of other volumes that are on their way to the node."""
    own = {home.id for home in group.homes}
    coming = (home for home in tables.volume_homes.by("target", node_id) if is_moving(home) and home.id not in own)
    return sum({home.move.id: home.move.size_bytes for home in coming}.values())
