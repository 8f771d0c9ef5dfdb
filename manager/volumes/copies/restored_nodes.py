"""Brings the managers' records in line with nodes that were restored from snapshots.

A home that is older than its record may still have the newest state that exists. A recorded copy may be gone, or have
another state than the one that a promotion would ask for.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from flota.manager.clocks.clock import timestamp
from flota.manager.homes.states import lineages
from flota.manager.store import ReadTables, Store, Transaction
from flota.manager.volumes.copies import plan, surveys
from flota.manager.volumes.copies.nodes import CopyNodes
from flota.manager.volumes.copies.rediscovery import common_serial, has_serial
from flota.rpc.errors import FailedPrecondition
from flota.specs.nodes.node_names import node_name
from flota.specs.volumes.lineage import created_at_of
from flota.specs.volumes.states import Order, compare, compare_directories, of_sync_cycle
from flota.specs.volumes.volume_moves import MOVE_SERIALS, is_unfinished
from flota.v1.objects_pb2 import Node, VolumeCopy, VolumeHome
from flota.v1.types_pb2 import OnLoss
from flota.v1.volume_transfers_pb2 import MeasureVolumesResponse


@dataclass(frozen=True)
class Survey:
    """What the nodes have of volumes whose home went back in time."""

    answers: surveys.Answers
    # A node that has answered has writes that the home may lack.
    has_rival: bool
    # The nodes that have not answered, and may have such writes.
    absent: list[str]

    @property
    def is_home_newest(self) -> bool:
        """Whether the home has all writes that any node has."""
        return not self.has_rival and not self.absent


def went_back(homes: Sequence[VolumeHome], tables: ReadTables) -> bool:
    """Whether the homes' node reports their volumes intact, but older than the managers have known them."""
    node = tables.nodes.get(homes[0].node_id) or Node()
    if not plan.is_ready(node) or any(is_unfinished(home.move) or home.restore.active for home in homes):
        return False
    faulty = [home for home in homes if not lineages.has_volume(home, node)]
    return bool(faulty) and all(home.node_id == node.id and lineages.went_back(home, node) for home in faulty)


def may_resume(group: plan.Group, store: Store) -> bool:
    """Whether on-loss=copy has to decide between a home that went back in time and its copies."""
    if group.mount.volume_on_loss != OnLoss.ON_LOSS_COPY or not all(home.copies for home in group.homes):
        return False
    return went_back(group.homes, store)


async def survey(homes: Sequence[VolumeHome], tables: ReadTables, nodes: CopyNodes) -> Survey:
    """Compare the homes with all other states of their volumes."""
    names = [home.name for home in homes]
    others = [node for home in homes for node in surveys.other_holders(home, tables)]
    others += _recorded_nodes(homes, tables)
    answers = await surveys.ask(nodes, others, names)
    node = tables.nodes.get(homes[0].node_id) or Node()
    at_home = (await surveys.ask(nodes, [node], names)).get(node.id, MeasureVolumesResponse())
    has_rival = False
    absent = set()
    for home in homes:
        own = at_home.volumes.get(home.name)
        reported = lineages.reported(node, home.name)
        # Right after a handover, the report may still show the directory that was there before.
        if own is None or reported is None or own.epoch != reported.epoch:
            return Survey(answers, False, [home.hostname])
        for other in others:
            if other.id in answers:
                has_rival |= any(_is_rival(use, own, home) for use in _of_volume(answers[other.id], home))
            elif not _was_left_behind(other, own, home):
                absent.add(node_name(other))
    return Survey(answers, has_rival, sorted(absent))


def _recorded_nodes(homes: Sequence[VolumeHome], tables: ReadTables) -> list[Node]:
    return [node for home in homes for copy in home.copies if (node := tables.nodes.get(copy.node_id)) is not None]


def _of_volume(answer: MeasureVolumesResponse, home: VolumeHome) -> list[MeasureVolumesResponse.Use]:
    found = surveys.directories(answer, home.name)
    if not home.HasField("lineage"):
        return found
    return [use for use in found if created_at_of(use.created) == home.lineage.created_at]


def _is_rival(use: MeasureVolumesResponse.Use, own: MeasureVolumesResponse.Use, home: VolumeHome) -> bool:
    was_given_up = use.epoch < lineages.chosen_epoch(home) <= own.epoch
    return not was_given_up and not compare_directories(use, own).is_contained


def _was_left_behind(node: Node, own: MeasureVolumesResponse.Use, home: VolumeHome) -> bool:
    """Whether an absent node is a former home that a failover replaced before the home's state was written."""
    return any(former.node_id == node.id and former.epoch < own.epoch for former in home.former_homes)


async def resume(homes: Sequence[VolumeHome], store: Store, nodes: CopyNodes, now: float) -> bool:
    """Let the home go on if it has the newest state of all nodes. Otherwise, prepare a failover and return False.

    Raises FailedPrecondition while a node that may decide it is absent, and StoreError.
    """
    found = await survey(homes, store, nodes)
    if found.absent and not found.has_rival:
        raise FailedPrecondition(f"{found.absent[0]} may have a later state, and does not answer")
    changed = _corrected(homes, found.answers, store, drops_all=found.is_home_newest)
    if found.is_home_newest:
        await store.update(lambda tx: _resume(tx, homes, changed, now))
    elif changed != list(homes) and any(home.later_states for home in homes):
        # A copy that is not known to be later keeps its wrong record, so that only a user can promote it.
        await store.update(lambda tx: replace_records(tx, homes, changed))
    return found.is_home_newest


def _resume(tx: Transaction, homes: Sequence[VolumeHome], corrected: Sequence[VolumeHome], now: float) -> None:
    if not went_back(homes, tx):
        raise FailedPrecondition(f"the home of volume {homes[0].name} has changed meanwhile")
    resumed = list(map(plan.changed, corrected))
    for home in resumed:
        # The new epoch fences whatever was begun for the state that is gone.
        home.epoch += 1
        home.resumed_epoch = home.epoch
        home.resumed_at.CopyFrom(timestamp(now))
        del home.later_states[:]
        lineages.take(home, tx)
    replace_records(tx, homes, resumed)


async def with_actual_copies(homes: Sequence[VolumeHome], tables: ReadTables, nodes: CopyNodes) -> list[VolumeHome]:
    """Return the homes with the copies that their nodes have now, for a user's promotion."""
    answers = await surveys.ask(nodes, _recorded_nodes(homes, tables), [home.name for home in homes])
    return _corrected(homes, answers, tables, drops_all=False)


async def vanished_copies(homes: Sequence[VolumeHome], holders: Iterable[Node], nodes: CopyNodes) -> dict[str, bool]:
    """Return whether each holder that answers lacks the state that is recorded for it, by node id."""
    records = {copy.node_id: copy for copy in plan.common_copies(homes)}
    asked = [node for node in holders if node.id in records]
    answers = await surveys.ask(nodes, asked, [home.name for home in homes])
    return {
        node_id: not all(_has_record(answer, home, node_id) for home in homes) for node_id, answer in answers.items()
    }


def _has_record(answer: MeasureVolumesResponse, home: VolumeHome, node_id: str) -> bool:
    recorded = next(copy for copy in home.copies if copy.node_id == node_id)
    return any(
        has_serial(use, recorded.serial) or compare(of_sync_cycle(use), of_sync_cycle(recorded)) is not Order.OLDER
        for use in _of_volume(answer, home)
    )


def _corrected(
    homes: Sequence[VolumeHome], answers: surveys.Answers, tables: ReadTables, drops_all: bool
) -> list[VolumeHome]:
    """Correct the records of the nodes that have answered.

    Unless `drops_all`, the last record stays although its copy is gone: the copy's disk may be mounted again.
    """
    changed = list(map(plan.changed, homes))
    for recorded in plan.common_copies(homes):
        node = tables.nodes.get(recorded.node_id)
        if node is None or node.id not in answers:
            continue
        found = [_of_volume(answers[node.id], home) for home in homes]
        if all(_can_adopt(uses, recorded, home) for uses, home in zip(found, homes, strict=True)):
            continue
        serial = common_serial([uses[0] for uses in found]) if all(found) else 0
        for home, uses in zip(changed, found, strict=True):
            copies = [copy for copy in home.copies if copy.node_id != node.id]
            if serial:
                actual = surveys.as_record(node, found[0][0], serial)
                actual.epoch = uses[0].epoch
                copies.append(actual)
                home.epoch = max(home.epoch, actual.epoch)
            if copies or drops_all:
                plan.set_copies(home, copies)
    return changed


def is_of_forgotten_handover(use: MeasureVolumesResponse.Use, home: VolumeHome, recorded_serial: int) -> bool:
    """Whether a directory stems from a later home than the managers know, because they were restored."""
    # The target of a handover adopts the volume before the commit.
    may_await_commit = use.serial > MOVE_SERIALS or use.serial == recorded_serial
    return use.epoch > home.epoch + may_await_commit


def _can_adopt(uses: Sequence[MeasureVolumesResponse.Use], recorded: VolumeCopy, home: VolumeHome) -> bool:
    """Whether a promotion of the record would succeed, and discard no later sync cycle."""
    for use in uses:
        if is_of_forgotten_handover(use, home, recorded.serial):
            return False
        is_later = compare(of_sync_cycle(use), of_sync_cycle(recorded)) is Order.NEWER
        if has_serial(use, recorded.serial) or (is_later and not use.held_serial):
            return True
    return False


def replace_records(tx: Transaction, homes: Sequence[VolumeHome], changed: Sequence[VolumeHome]) -> None:
    """Store `changed` in place of `homes`. Raises FailedPrecondition if those have other copies or epochs by now."""
    for before, after in zip(homes, changed, strict=True):
        stored = tx.volume_homes.get(before.id)
        if stored is None or _decisive(stored) != _decisive(before):
            raise FailedPrecondition(f"the home of volume {before.name} has changed meanwhile: try again")
        written = plan.changed(after)
        written.meta.CopyFrom(stored.meta)
        tx.update(written)


def _decisive(home: VolumeHome) -> tuple[object, ...]:
    return home.epoch, home.lineage, home.move, home.restore, list(home.copies), list(home.writers)
