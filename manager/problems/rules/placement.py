"""Problems of where tasks run: replicas that depend on one node, and affinities that do not hold."""

from collections import Counter

from flota.manager.orchestrator.rebalance.movable import own_volume
from flota.manager.orchestrator.rebalance.plan import Goal, Request, plan
from flota.manager.problems.model import (
    ADVICE,
    WARNING,
    AsyncFindings,
    Code,
    Findings,
    View,
    each,
    each_service,
    whole_swarm,
)
from flota.manager.scheduler.affinity import broken_affinities
from flota.manager.scheduler.eligibility import eligible_nodes
from flota.manager.scheduler.node_snapshot import snapshot_of
from flota.specs.node_names import node_name
from flota.specs.services.replicas import replicas_of
from flota.v1.objects_pb2 import Service
from flota.v1.task_states import is_replica, is_wanted

CONCENTRATED = Code(
    "service-concentrated",
    "replicas",
    ADVICE,
    meaning="The loss of one node would stop all replicas of a service, or leave no majority of replicas that have "
    "their own volumes, although the nodes allow a placement without this risk.",
    remedy="Run `flota service rebalance SERVICE`. For replicas with volumes, it prints the `volume move` commands.",
    grace=5,
)
AFFINITY = Code(
    "affinity-broken",
    "replicas",
    WARNING,
    meaning="A task breaks a `same-node` or `other-node` constraint, and has not moved: no node can take it, it is "
    "tied to its node, or one of the two services is not ready. It is advice for a task from before 0.5.0, which "
    "moves only with its next update.",
    remedy="`flota service explain --nodes SERVICE` shows why each node refuses the task. Make room, move the task's "
    "volume, or remove the constraint.",
    grace=5,
    delay=30,
)
# The fix of a problem is one line.
_MAX_COMMANDS = 5


@each_service
def affinities(view: View, service: Service) -> Findings:
    for task, affinity in broken_affinities(service, view.store):
        if (node := view.store.nodes.get(task.node_id)) is not None:
            name = service.spec.annotations.name
            text = f"service {name} must run {affinity.in_words}, but its task on {node_name(node)} does not"
            severity = WARNING if task.keeps_affinities else ADVICE
            yield AFFINITY.problem(service, text, f"flota service explain --nodes {name}", severity=severity)
            return


@whole_swarm("task", "node", "service")
async def concentrated(view: View) -> AsyncFindings:
    store = view.store
    exposed = [(service, counts) async for service in each(store.services) if (counts := _exposed(view, service))]
    if not exposed:
        return
    requests = [Request(service, Goal.SPREAD, with_volumes=True) for service, _ in exposed]
    planned = await plan(requests, store, await snapshot_of(store), view.now)
    async for service, counts in each(exposed):
        moves = [move for move in planned if move.task.service_id == service.id]
        afterwards = counts + Counter(move.target.id for move in moves) - Counter(move.source.id for move in moves)
        has_volumes = any(move.volume for move in moves)
        if _risk(afterwards, has_volumes) >= _risk(counts, has_volumes):
            continue
        name = service.spec.annotations.name
        source = max((move.source for move in moves), key=lambda info: counts[info.id])
        loss = "stop it" if len(counts) == 1 else "leave no majority of its volumes"
        share = f"{counts[source.id]} of its {counts.total()} replicas"
        text = f"service {name} has {share} on {node_name(source.node)}, whose loss would {loss}"
        commands = " && ".join(move.command for move in moves[:_MAX_COMMANDS] if move.volume)
        yield CONCENTRATED.problem(service, text, commands or f"flota service rebalance {name}")


def _exposed(view: View, service: Service) -> Counter[str] | None:
    """Return the service's replicas by node, if it depends on one node and may run on another."""
    if not service.spec.HasField("replicated") or replicas_of(service) < 2:
        return None
    counts = Counter[str]()
    has_volumes = False
    for task in view.store.tasks.by("service", service.id):
        if is_wanted(task) and is_replica(task):
            if not counts and task.spec.container.mounts:
                has_volumes = bool(own_volume(task, view.store))
            counts[task.node_id] += 1
            if len(counts) > 1 and not has_volumes:
                return None
    if not counts or not _risk(counts, has_volumes):
        return None
    most = max(counts.values())
    emptier = (node for node in view.store.nodes if counts[node.id] < most - 1)
    return counts if any(eligible_nodes(service.spec, emptier, view.store)) else None


def _risk(counts: Counter[str], has_volumes: bool) -> int:
    """Return 2 if one node's loss would stop the service, 1 if it would cost the majority of its volumes, or else 0."""
    if len(counts) == 1:
        return 2
    return int(has_volumes and 2 * max(counts.values()) >= counts.total())
