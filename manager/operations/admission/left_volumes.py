"""Refuses a change after which a task would start without the data in its named volume.

A file says what a service mounts, but not that the user knows what it leaves behind. A command such as `--mount-rm`
does, so commands and rollbacks only get a finding. See docs/reference/volumes.md.
"""

import asyncio
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from flota.manager.homes.placement.image_volumes import holder_of, received_paths
from flota.manager.homes.preflight.external_volumes import VolumesOn, found_on_nodes
from flota.manager.homes.preflight.forecast import is_unknown, nodes_with_files
from flota.manager.homes.states import lineages
from flota.manager.operations.admission.change import Change
from flota.manager.operations.operation import Operation, Operations
from flota.manager.store import ReadTables, Transaction
from flota.rpc.errors import FailedPrecondition
from flota.specs.access.ownership import STACK
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import Diagnostic, joined, offer
from flota.specs.nodes.node_names import node_name
from flota.specs.services.replicas import max_replicas
from flota.specs.services.task_templates import example_task, expand
from flota.specs.syntax.pairs import join_fields
from flota.specs.task_states import is_replica
from flota.specs.volumes.backup_rules import mount_of
from flota.specs.volumes.claims import Claim, Scope, claims_of
from flota.specs.volumes.image_volumes import is_disposable, mount_at, target_of
from flota.specs.volumes.shipped_files import shipped_at
from flota.stacks.records import unpack
from flota.stacks.successors import program_of
from flota.v1.objects_pb2 import Node, Service
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount, NodeState, OnLoss

# The volumes that one refusal names. The next attempt names the others.
_MAX_NAMED = 4
_RUN = "run `{}`"


# A lost service, the added one with its program, and the sources that any added service writes to.
type _Renaming = tuple[Service, ServiceSpec, set[str]]


class LeftVolume(NamedTuple):
    """A volume that the next task of a slot would not mount."""

    service: Service
    # The name of the service that has that task. It differs from the service's after a renaming.
    successor: str
    name: str
    node: Node
    target: str
    # The mount at the target in that task, and the name of its volume.
    replacement: Mount | None
    new_name: str

    @property
    def is_renamed(self) -> bool:
        return self.successor != self.service.spec.annotations.name

    @property
    def can_be_created(self) -> bool:
        """Whether `flota volume create` with only a name can make the new volume."""
        is_plain = self.replacement is not None and not self.replacement.volume_driver.options
        return bool(self.new_name) and is_plain and self.node.status.state == NodeState.NODE_STATE_READY


async def check_deploy(tables: Transaction, changes: Sequence[Change], lost: Iterable[Service], op: Operation) -> None:
    """Raise FailedPrecondition if a deploy leaves data behind. `lost` are the services that its files lack."""
    left: list[LeftVolume] = []
    for before, after in changes:
        if before is not None and after is not None:
            left += _left_by(before, after.spec, tables)
            await asyncio.sleep(0)
    added = [after.spec for before, after in changes if before is None and after is not None]
    renamings = await asyncio.to_thread(_renamings, lost, added) if added else []
    for former, spec, mounted in await _newly_lost(renamings, tables) if renamings else ():
        left += _left_by(former, spec, tables, mounted)
        await asyncio.sleep(0)
    # A volume that exists has been prepared by the user, or holds an earlier state.
    left = [one for one in left if not one.new_name or is_unknown(one.new_name, tables)]
    left = await _with_data(left, tables, op.volumes_with_files)
    if op.volumes_on is not None and (names := {one.new_name for one in left if one.new_name}):
        created = await found_on_nodes(names, tables, op.volumes_on)
        left = [one for one in left if one.new_name not in created]
    if left:
        raise FailedPrecondition(_refusal(left[:_MAX_NAMED], tables))


def _renamings(lost: Iterable[Service], added: Sequence[ServiceSpec]) -> list[_Renaming]:
    """Pair each lost service with an added one that has its program."""
    by_program = {program_of(spec): spec for spec in reversed(added)}
    mounted = {source for spec in added for source in claims_of(spec).written.sources}
    return [(one, spec, mounted) for one in lost if (spec := by_program.get(program_of(one.spec))) is not None]


async def _newly_lost(renamings: list[_Renaming], tables: Transaction) -> list[_Renaming]:
    """Omit the services that an earlier deploy has lost already, and left running."""
    stack = renamings[0][0].spec.annotations.labels.get(STACK, "")
    last = max(tables.stack_revisions.by("stack", stack), key=lambda one: one.number, default=None)
    if last is None or (revision := await asyncio.to_thread(unpack, last.content)) is None:
        return renamings
    names = {spec.annotations.name for spec in revision.services}
    return [
        (former, spec, mounted)
        for former, spec, mounted in renamings
        if former.spec.annotations.name in names or former.meta.created_index > last.meta.version.index
    ]


def _data_volumes(service: Service | ServiceSpec) -> list[Claim]:
    claims = claims_of(service).written.reusable
    return [one for one in claims if one.is_volume and one.mount.volume_on_loss != OnLoss.ON_LOSS_EMPTY]


def _slots(service: Service, claim: Claim, tables: ReadTables) -> list[int]:
    if not claim.is_per_slot:
        return [1]
    ran = (task.slot for task in tables.tasks.by("service", service.id) if is_replica(task))
    return sorted({*range(1, max(max_replicas(service.spec), 1) + 1), *ran})


def _left_by(
    service: Service, spec: ServiceSpec, tables: ReadTables, taken_over: Collection[str] = ()
) -> Iterator[LeftVolume]:
    """Yield the service's volumes that the tasks of `spec` leave, except those whose sources are `taken_over`."""
    sources, is_relabelled = claims_of(spec).sources, spec.annotations != service.spec.annotations
    # A service keeps its implicit volumes, unless it is renamed.
    is_renamed = spec.annotations.name != service.spec.annotations.name
    for claim in _data_volumes(service if is_renamed else service.spec):
        keeps_name = not (is_relabelled and "{{" in claim.source and ".Service." in claim.source)
        if keeps_name and (claim.source in sources or claim.source in taken_over):
            continue
        for slot in _slots(service, claim, tables):
            for node in _nodes(service, claim, slot, tables):
                yield from _left_on(node, node, service, spec, claim, slot)


def _nodes(service: Service, claim: Claim, slot: int, tables: ReadTables) -> list[Node]:
    """Return the nodes that have the data of the slot's volume, or else those on which it may have begun."""
    if claim.scope is Scope.NODE:
        return list(tables.nodes)
    if holders := nodes_with_files(expand(claim.source, example_task(service, slot), None), tables):
        return holders
    node_ids = {
        task.node_id for task in tables.tasks.by("service", service.id) if task.slot == slot or not claim.is_per_slot
    }
    return list(filter(None, map(tables.nodes.get, sorted(node_ids))))


async def _with_data(left: list[LeftVolume], tables: ReadTables, ask: VolumesOn | None) -> list[LeftVolume]:
    """Omit the volumes without files. The nodes are asked, as a report of an empty volume may be a heartbeat old."""
    reports = [lineages.reported(one.node, one.name) for one in left]
    doubtful = [one for one, report in zip(left, reports, strict=True) if report is None or report.is_empty]
    names, nodes = {one.name for one in doubtful}, list({one.node.id: one.node for one in doubtful}.values())
    empty = names - await found_on_nodes(names, tables, ask, nodes) if doubtful and ask is not None else names
    return [
        one
        for one, report in zip(left, reports, strict=True)
        if one.name not in empty or (report is not None and not report.is_empty)
    ]


def _left_on(
    node: Node, new_node: Node, service: Service, spec: ServiceSpec, claim: Claim, slot: int
) -> Iterator[LeftVolume]:
    """Yield the slot's volume on the node, if a task of `spec` on `new_node` lacks it."""
    name = expand(claim.source, example_task(service, slot, node.id), node)
    task, mounts, target = (
        example_task(service, slot, node.id, spec),
        spec.task.container.mounts,
        target_of(claim.mount),
    )
    if is_disposable(target, mounts) or any(expand(one.source, task, new_node) == name for one in claims_of(spec)):
        return
    mount = mount_at(target, mounts) or shipped_at(target, mounts)
    if mount is None or mount.volume_on_loss != OnLoss.ON_LOSS_EMPTY:
        new_name = expand(mount.source, task, new_node) if mount is not None and mount.type == Mount.TYPE_VOLUME else ""
        yield LeftVolume(service, spec.annotations.name, name, node, target, mount, new_name)


def _refusal(left: Sequence[LeftVolume], tables: Transaction) -> Diagnostic:
    steps = [offer(command, _RUN) for command in _commands(left, tables)]
    stack = left[0].service.spec.annotations.labels.get(STACK, "")
    if tables.followed_stacks.by_name(stack) is not None:
        steps.append(offer(f"flota stack sync {shell_words(stack)}", _RUN))
    text = "; ".join(dict.fromkeys(map(_in_words, left))) + ": to keep the data, mount that volume there again"
    if any(one.is_renamed for one in left):
        text += "; to run both services, declare both"
    disposable = "; if it is disposable, " + " and ".join(dict.fromkeys(map(_as_disposable, left)))
    return text + "; to go on without it, " + joined(steps, " and then ") + disposable


def _in_words(left: LeftVolume) -> str:
    text = f"service {left.successor} would start without the data of volume {left.name} at {left.target}"
    if left.is_renamed:
        text += f", which service {left.service.spec.annotations.name} has with the same image and command"
    return f"{text}, as no node has volume {left.new_name}" if left.new_name else text


def _as_disposable(left: LeftVolume) -> str:
    if left.new_name:
        return f"give the mount at {left.target} `volume: {{x-on-loss: empty}}`"
    return f"mount an unnamed volume at {left.target} (`volumes: [{left.target}]`)"


def _commands(left: Sequence[LeftVolume], tables: ReadTables) -> Iterator[str]:
    """Yield the commands after which the deploy is accepted.

    A service that gets other storage must not run without any in between, so `--mount-rm` is only for a dropped mount.
    """
    by_service: defaultdict[str, list[LeftVolume]] = defaultdict(list)
    for one in left:
        by_service[one.service.spec.annotations.name].append(one)
    for service, volumes in by_service.items():
        swapped = [one for one in volumes if one.replacement is not None]
        if volumes[0].is_renamed or not all(one.can_be_created for one in swapped):
            yield f"flota service rm {shell_words(service)}"
            continue
        yield from dict.fromkeys(map(_creation, swapped))
        if targets := dict.fromkeys(one.target for one in volumes if one.replacement is None):
            yield f"flota service update {shell_words(*_dropping(volumes[0].service, targets, tables), service)}"


def _dropping(service: Service, targets: Collection[str], tables: ReadTables) -> Iterator[str]:
    """Yield the flags with which an update may take the volumes at the targets from the service."""
    received = received_paths(holder_of(service, tables))
    for target in targets:
        # Only an unnamed volume gives up the files of an image's VOLUME (image_volumes.py).
        yield from ("--mount-add", join_fields([f"target={target}"])) if target in received else ("--mount-rm", target)
    for plan in service.spec.backups:
        if (mount := mount_of(plan, service.spec)) is not None and target_of(mount) in targets:
            yield from ("--backup-rm", f"{plan.to}:{plan.path}")


def _creation(left: LeftVolume) -> str:
    return f"flota volume create --node {shell_words(node_name(left.node), left.new_name)}"


async def check_labels(tables: ReadTables, node: Node, changed: Node, op: Operations) -> None:
    """Raise FailedPrecondition if the node's new labels replace a volume that has data with one that it lacks."""
    if node.spec.annotations.labels == changed.spec.annotations.labels:
        return
    left: list[LeftVolume] = []
    for service in list(tables.services):
        for claim in (one for one in _data_volumes(service) if one.scope is Scope.NODE):
            for slot in _slots(service, claim, tables):
                left += _left_on(node, changed, service, service.spec, claim, slot)
            await asyncio.sleep(0)
    left = await _with_data(left, tables, op.volumes_with_files)
    missing = {one.new_name for one in left if lineages.reported(node, one.new_name) is None}
    if missing and op.volumes_on is not None:
        missing -= await found_on_nodes(missing, tables, op.volumes_on, [node])
    if left := [one for one in left if one.new_name in missing][:_MAX_NAMED]:
        facts = "; ".join(
            f"service {one.successor} would start without the data of volume {one.name} at {one.target}" for one in left
        )
        steps = joined((offer(command, _RUN) for command in _commands(left, tables)), " and then ")
        raise FailedPrecondition(
            f"{facts}, because the node's labels are part of that name: to go on without it, first " + steps
        )
