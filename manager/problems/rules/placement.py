"""Problems of where tasks run: replicas that depend on one node, and affinities that do not hold."""

from collections import Counter
from typing import NamedTuple

from flota.manager.eligibility.affinity import broken_affinities
from flota.manager.eligibility.eligibility import eligible_nodes
from flota.manager.eligibility.quorums import apparent_quorums
from flota.manager.orchestrator.moves.rebalance.movable import own_volume
from flota.manager.orchestrator.moves.rebalance.plan import Goal, Move, Request, plan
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
from flota.manager.scheduler.node_snapshot import snapshot_of
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import offer
from flota.specs.nodes.node_names import node_name
from flota.specs.services.quorums import declared_quorum
from flota.specs.services.replicas import replicas_of
from flota.specs.services.service_tasks import place_of
from flota.specs.sort_keys import slot_order
from flota.specs.task_states import is_replica, is_wanted
from flota.specs.volumes.claims import all_mounts
from flota.v1.objects_pb2 import Service

CONCENTRATED = Code(
    "service-concentrated",
    "replicas",
    ADVICE,
    meaning="The loss of one node would stop all replicas of a service, or leave no majority of replicas that have "
    "their own volumes, although the nodes allow a placement without this risk. A [quorum](quorums.md) with a "
    "majority on one of several nodes is always listed. If you have declared it with `--quorum`, the problem is a "
    "warning.",
    remedy="Run `flota service rebalance SERVICE`. For replicas with volumes, that command prints the `volume move` "
    "commands.",
    grace=5,
)
AFFINITY = Code(
    "affinity-broken",
    "replicas",
    WARNING,
    meaning="A task breaks a `same-node` or `other-node` constraint, and cannot move: no node can take it, it is tied "
    "to its node, or one of the two services is not ready.",
    remedy="Free capacity on a suitable node, move the task's volume, or remove the constraint.",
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
            yield AFFINITY.problem(
                service, text, offer(f"flota service explain --nodes {shell_words(name)}"), severity=severity
            )
            return


class _Exposure(NamedTuple):
    """A service, or the services of a declared or apparent quorum, with their replicas by node id."""

    services: list[Service]
    counts: Counter[str]
    is_quorum: bool = False


@whole_swarm("task", "node", "service")
async def concentrated(view: View) -> AsyncFindings:
    exposures = await _exposures(view)
    if not exposures:
        return
    requests = []
    for exposure in exposures:
        for service in exposure.services:
            peers = tuple(other.id for other in exposure.services if other is not service)
            requests.append(Request(service, Goal.SPREAD, with_volumes=True, peers=peers))
    planned = await plan(requests, view.store, await snapshot_of(view.store), view.now)
    async for services, counts, is_quorum in each(exposures):
        ids = {service.id for service in services}
        moves = [move for move in planned if move.task.service_id in ids]
        afterwards = counts + Counter(move.target.id for move in moves) - Counter(move.source.id for move in moves)
        needs_majority = is_quorum or any(move.volume for move in moves)
        if _risk(afterwards, needs_majority) >= _risk(counts, needs_majority):
            moves = []
        if is_quorum:
            for problem in _quorum_problems(view, services, counts, moves):
                yield problem
        elif moves:
            name = services[0].spec.annotations.name
            source = max((move.source for move in moves), key=lambda info: counts[info.id])
            loss = "stop it" if len(counts) == 1 else "leave no majority of its volumes"
            share = f"{counts[source.id]} of its {counts.total()} replicas"
            text = f"service {name} has {share} on {node_name(source.node)}, whose loss would {loss}"
            yield CONCENTRATED.problem(services[0], text, _commands(moves))


def _commands(moves: list[Move]) -> str:
    names = sorted({move.task.service_annotations.name for move in moves})
    commands = " && ".join(move.command for move in moves[:_MAX_COMMANDS] if move.volume)
    return commands or f"flota service rebalance {shell_words(*names)}"


def _quorum_problems(view: View, services: list[Service], counts: Counter[str], moves: list[Move]) -> Findings:
    """Yield a problem if one node has most members, or half of them although `moves` can change that."""
    [(node_id, most)] = counts.most_common(1)
    node = view.store.nodes.get(node_id)
    if node is None or not (moves or 2 * most > counts.total()):
        return
    names = ", ".join(service.spec.annotations.name for service in services)
    share = f"{most} of its {counts.total()} members on {node_name(node)}, whose loss would leave no majority"
    fix = _commands(moves) if moves else "give each member a node of its own"
    if quorum := services[0].spec.quorum:
        text = f"quorum {quorum} ({names}) has {share}"
        # While no member can move, as during a node's maintenance, an alarm would be of no use.
        yield CONCENTRATED.problem(services[0], text, fix, severity=WARNING, pending=not moves)
    else:
        yield CONCENTRATED.problem(services[0], f"services {names} look like a quorum with {share}", fix)


async def _exposures(view: View) -> list[_Exposure]:
    exposures = []
    declared: dict[tuple[str, str], list[Service]] = {}
    undeclared = []
    async for service in each(view.store.services):
        if quorum := declared_quorum(service.spec):
            declared.setdefault(quorum, []).append(service)
        elif counts := _exposed(view, service):
            exposures.append(_Exposure([service], counts))
        elif all_mounts(service):
            undeclared.append(service)
    if len(view.store.nodes) > 1:
        async for services in each([*declared.values(), *await apparent_quorums(undeclared, view.store)]):
            services.sort(key=lambda service: service.spec.annotations.name)
            counts = _members_by_node(view, services)
            if max(counts.values(), default=0) > 1 and _risk(counts, needs_majority=True):
                exposures.append(_Exposure(services, counts, is_quorum=True))
    return exposures


def _members_by_node(view: View, services: list[Service]) -> Counter[str]:
    """Count each slot once, on the node of its oldest wanted task. A replacement may be waiting beside that task."""
    nodes: dict[tuple[str, int | str], str] = {}
    for service in services:
        for task in sorted(view.store.tasks.by("service", service.id), key=slot_order):
            if is_wanted(task) and is_replica(task):
                nodes.setdefault((service.id, place_of(task)), task.node_id)
    return Counter(nodes.values())


def _exposed(view: View, service: Service) -> Counter[str] | None:
    """Return the service's replicas by node, if it depends on one node and may run on another."""
    if not service.spec.HasField("replicated") or replicas_of(service) < 2:
        return None
    counts = Counter[str]()
    has_volumes = False
    for task in view.store.tasks.by("service", service.id):
        if is_wanted(task) and is_replica(task):
            if not counts and all_mounts(task):
                has_volumes = bool(own_volume(task, view.store))
            counts[task.node_id] += 1
            if len(counts) > 1 and not has_volumes:
                return None
    if not counts or not _risk(counts, has_volumes):
        return None
    most = max(counts.values())
    emptier = (node for node in view.store.nodes if counts[node.id] < most - 1)
    return counts if any(eligible_nodes(service.spec, emptier, view.store)) else None


def _risk(counts: Counter[str], needs_majority: bool) -> int:
    """Return 2 if one node's loss would stop the service, 1 if it would cost a majority that it needs, or else 0."""
    if len(counts) == 1:
        return 2
    return int(needs_majority and 2 * max(counts.values()) >= counts.total())
