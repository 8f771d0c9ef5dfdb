"""Decides when a copy may replace a lost home, and writes the promotion. Pure. Times are wall seconds.

The copy's node first turns its copy into the volume. One transaction then changes the home and the epoch, and ends the
tasks that were left on the former home. No task starts with the volume in between.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from random import Random

from flota.manager.clocks.clock import seconds
from flota.manager.homes.placement.homes import homes_of, mounting
from flota.manager.homes.states import lineages
from flota.manager.reports.availability import is_restarting, runs_without_daemon
from flota.manager.store import ReadTables, Transaction
from flota.manager.volumes.copies import plan
from flota.manager.volumes.handover.commit import hand_over
from flota.manager.volumes.handover.groups import Group, group_of
from flota.manager.volumes.handover.readers import replace_readers
from flota.manager.volumes.handover.writers import replace_tasks
from flota.manager.volumes.leases import rules as leases
from flota.rpc.errors import FailedPrecondition
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import Wording, mention, offer, setting
from flota.specs.services.task_templates import expand
from flota.specs.task_states import is_terminal, task_name
from flota.specs.volumes.claims import claims_of
from flota.specs.volumes.copies import every, lease_of
from flota.specs.volumes.states import compare, of_sync_cycle
from flota.v1.objects_pb2 import Node, Task, VolumeCopy, VolumeHome
from flota.v1.types_pb2 import NodeState, OnLoss, TaskState

# A copy is not promoted automatically if, when its home was lost, it was older than both _PERIODS sync periods and
# _LEAST_AGE seconds.
_PERIODS, _LEAST_AGE = 10, 600.0
# Seconds for which a home that has shut down cleanly may take to return.
_REBOOT_TIMEOUT = 900.0
# Why a task would lack data on a node with a copy, by the node's id. See `Copies.unfit_holders`.
type Unfit = Mapping[str, str]
_ALL_FIT: Unfit = frozendict()


@dataclass(frozen=True)
class Promotion:
    """A planned promotion. `homes` move to the node of `copy`. `writers` may still be running on the former home."""

    homes: tuple[VolumeHome, ...]
    copy: VolumeCopy
    writers: tuple[Task, ...]
    # The former home answers, and has to stop its writers first.
    awaits_stop: bool = False
    # A user has named the node of `copy`.
    is_named: bool = False
    # The state to adopt in place of `copy`, if last_writes.py has found or sent a newer one.
    newer: VolumeCopy | None = None

    @property
    def adopted(self) -> VolumeCopy:
        """The state from which the volumes go on, as a new message."""
        state = VolumeCopy()
        state.CopyFrom(self.copy if self.newer is None else self.newer)
        if self.newer is None:
            # The home may have been in use again since the last sync of an earlier attempt.
            state.is_last_sync = False
        return state

    def state_of(self, home: VolumeHome) -> VolumeCopy:
        """Return `adopted` for one of the volumes. They share the serial, but each has its own epoch."""
        if (newer := self.newer) is None:
            return next(copy for copy in home.copies if copy.node_id == self.copy.node_id)
        return VolumeCopy(node_id=newer.node_id, hostname=newer.hostname, epoch=home.epoch, serial=newer.serial)


def is_lost(homes: Sequence[VolumeHome], tables: ReadTables) -> bool:
    """Whether the homes' node is down or removed, renews no lease, or is ready but cannot use one of the volumes."""
    node = tables.nodes.get(homes[0].node_id)
    if node is None or node.status.state == NodeState.NODE_STATE_DOWN:
        return True
    if is_restarting(node):
        # A stopped daemon renews no lease, so the writer dies. A user may then promote a copy.
        services = filter(None, map(tables.services.by_name, homes[0].writers))
        return any(lease_of(service.spec.task.container.mounts) for service in services)
    return plan.is_ready(node) and not all(lineages.has_volume(home, node) for home in homes)


def _must_stop_writers(homes: Sequence[VolumeHome], tables: ReadTables) -> bool:
    """Whether tasks still run on a home that answers, but that a copy has to replace."""
    node = tables.nodes.get(homes[0].node_id) or Node()
    is_given_up = plan.is_ready(node) and any(lineages.why_given_up(home, node) for home in homes)
    return is_given_up and bool(_writers(homes, tables))


def stop_writers(tx: Transaction, promotion: Promotion, now: float, rng: Random) -> None:
    """Replace the tasks on the former home. Their replacements get no node until the promotion is stored."""
    homes = [stored for home in promotion.homes if (stored := tx.volume_homes.get(home.id)) is not None]
    if homes and _must_stop_writers(homes, tx):
        why = f"volume {homes[0].name} goes on from the copy on {promotion.copy.hostname}"
        replace_tasks(tx, group_of(homes[0], tx), why, now, rng)


def _writers(homes: Sequence[VolumeHome], tables: ReadTables) -> tuple[Task, ...]:
    tasks = tables.tasks.by("node", homes[0].node_id)
    return tuple(task for task in tasks if not is_terminal(task) and _writes_to(homes, task))


def _writes_to(homes: Sequence[VolumeHome], task: Task) -> bool:
    names = {home.name for home in homes}
    return any(expand(source, task, None) in names for source in claims_of(task).written.sources)


def current(planned: VolumeHome, tables: ReadTables) -> VolumeHome:
    """Return the home as it is stored now. Raises FailedPrecondition if it has left the epoch of `planned`."""
    home = tables.volume_homes.get(planned.id)
    if home is None or home.epoch != planned.epoch:
        raise FailedPrecondition(f"the home of volume {planned.name} has changed meanwhile")
    return home


def was_promoted(home: VolumeHome) -> bool:
    """Whether a promotion has made the home what it is, and no move has followed."""
    return home.promoted.node_id == home.node_id and lineages.chosen_epoch(home) == home.epoch


def explain_intact_home(home: VolumeHome) -> str:
    """Return why no copy replaces a home that is not lost. An interrupted command may have missed its own success."""
    text = f"the home {home.hostname} of volume {home.name} is not lost"
    if was_promoted(home):
        text = f"the copy on {home.hostname} has already been promoted, and {text}"
    return f"{text}: `flota volume move` changes it and loses no write"


def choose(homes: Sequence[VolumeHome], tables: ReadTables, node_id: str = "", unfit: Unfit = _ALL_FIT) -> Promotion:
    """Plan the promotion of the copy on `node_id`, or by default of the newest copy. Raises FailedPrecondition."""
    name, former = homes[0].name, homes[0].hostname
    if any(home.node_id != homes[0].node_id for home in homes) or not is_lost(homes, tables):
        raise FailedPrecondition(explain_intact_home(homes[0]))
    if _must_stop_writers(homes, tables):
        return Promotion(tuple(homes), _copy(homes, tables, node_id, unfit), (), awaits_stop=True)
    writers = _writers(homes, tables)
    for task in writers:
        if task.holds_lease:
            raise FailedPrecondition(f"{task_name(task)} still has its lease on {former}: try again when it has ended")
        if plan.is_ready(tables.nodes.get(task.node_id)):
            raise FailedPrecondition(f"{task_name(task)} still uses volume {name} on {former}: stop its service first")
    return Promotion(tuple(homes), _copy(homes, tables, node_id, unfit), writers, is_named=bool(node_id))


def _copy(homes: Sequence[VolumeHome], tables: ReadTables, node_id: str, unfit: Unfit) -> VolumeCopy:
    name, unusable = homes[0].name, {homes[0].node_id, *map(plan.move_target, homes)}
    copies = [copy for copy in plan.common_copies(homes) if copy.node_id not in unusable]
    if not copies:
        raise FailedPrecondition(f"volume {name} has no whole copy")
    where = ", ".join(copy.hostname for copy in copies)
    named = [copy for copy in copies if copy.node_id == node_id]
    if node_id and not named:
        raise FailedPrecondition(f"that node has no whole copy of volume {name}; there is one on {where}")
    # An older copy is used only if the user names its node.
    newest = named or [copy for copy in copies if _contains(copy, copies[0])]
    usable = [copy for copy in newest if plan.is_ready(tables.nodes.get(copy.node_id))]
    if not usable:
        others = f"; --node chooses among {where}" if len(copies) > len(newest) else ""
        raise FailedPrecondition(f"{newest[0].hostname}, which has the copy of volume {name}, does not answer{others}")
    if not (fit := [copy for copy in usable if copy.node_id not in unfit]):
        raise FailedPrecondition(
            f"a task could not start on {usable[0].hostname}, which has the copy: {unfit[usable[0].node_id]}; "
            f"wait for {homes[0].hostname}, or go on without that data: for a path or a VOLUME, give the service "
            + setting("--lost-after 15s", "x-flota.lost_after: 15s")
            + f", and for a volume, on-loss=empty; create on {usable[0].hostname} each path that it lacks"
        )
    return max(fit, key=lambda copy: (not why_no_start(homes[0], copy, tables), not _is_gone(homes, copy, tables)))


def followers(homes: Sequence[VolumeHome], tables: ReadTables) -> list[Task]:
    """Return the next task of each slot that writes to the volumes, and so must follow them to their copy.

    A reader that cannot follow waits alone, until a move brings its data together again (moves/reunions.py).
    """
    return [task for task in group_of(homes[0], tables).future if _writes_to(homes, task)]


def _is_gone(homes: Sequence[VolumeHome], copy: VolumeCopy, tables: ReadTables) -> bool:
    node = tables.nodes.get(copy.node_id) or Node()
    return plan.is_ready(node) and not all(plan.reports_copy(node, home) for home in homes)


def explain_vanished_copies(homes: Sequence[VolumeHome], tables: ReadTables) -> Wording:
    """Return the finding and its remedies if all recorded copies are gone from their nodes, or an empty string."""
    copies = plan.common_copies(homes)
    are_gone = any(home.are_copies_gone for home in homes) or all(_is_gone(homes, copy, tables) for copy in copies)
    if not copies or not are_gone:
        return ""
    text: Wording = (
        f"{copies[0].hostname} no longer has its copy; if a disk was mounted or unmounted there, undo that; "
        f"or bring {homes[0].hostname} and its disk back"
    )
    node = tables.nodes.get(copies[0].node_id) or Node()
    if all(lineages.left_behind(home, node) is not None for home in homes):
        text += (
            f"; or go on from the volume that a failover has left on {copies[0].hostname}, without all writes since "
            "that failover, with " + mention("volume promote", homes[0].name)
        )
    return text


def _contains(copy: VolumeCopy, other: VolumeCopy) -> bool:
    return compare(of_sync_cycle(other), of_sync_cycle(copy)).is_contained


def why_no_start(home: VolumeHome, copy: VolumeCopy, tables: ReadTables) -> str:
    """Return why a writer of the volume could not start on the copy's node, or an empty string."""
    node = tables.nodes.get(copy.node_id) or Node()
    for service in filter(None, map(tables.services.by_name, home.writers)):
        if why := plan.why_no_failover(plan.next_user(service, home, tables), node, tables):
            return why
    return ""


def reboot_deadline(group: plan.Group, tables: ReadTables) -> float:
    """Return the deadline for a home node to return from a clean shutdown, under on-loss=copy.

    The deadline is infinite while the node is still shutting down, and 0 in all other cases.
    """
    node = tables.nodes.get(group.node_id)
    if group.mount.volume_on_loss != OnLoss.ON_LOSS_COPY or node is None or not node.description.shutting_down:
        return 0.0
    since = max(seconds(node.status.since), tables.waits_restart_at)
    return since + _REBOOT_TIMEOUT if node.status.state == NodeState.NODE_STATE_DOWN else math.inf


def awaits_daemon(group: plan.Group, tables: ReadTables) -> bool:
    """Whether on-loss=copy waits, because flota on the home has announced a restart and its machine is not lost."""
    node = tables.nodes.get(group.node_id)
    if group.mount.volume_on_loss != OnLoss.ON_LOSS_COPY or node is None or node.description.shutting_down:
        return False
    return is_restarting(node) or runs_without_daemon(node)


def is_awaited(group: plan.Group, tables: ReadTables, now: float) -> bool:
    """Whether on-loss=copy requires a promotion: a task waits for the lost volumes, and their node is not due back."""
    if group.mount.volume_on_loss != OnLoss.ON_LOSS_COPY or not is_lost(group.homes, tables):
        return False
    if awaits_daemon(group, tables):
        return False
    node = tables.nodes.get(group.node_id)
    if node is not None and now < max(reboot_deadline(group, tables), seconds(node.status.replace_after)):
        return False
    if _must_stop_writers(group.homes, tables):
        return True
    tasks = mounting(group.homes[0].name, tables.tasks.by("slot", (group.service.id, group.slot)))
    return any(not task.node_id and task.desired_state <= TaskState.TASK_STATE_COMPLETE for task in tasks)


def choose_unattended(
    group: plan.Group, tables: ReadTables, now: float, current_at: float = 0.0, unfit: Unfit = _ALL_FIT
) -> Promotion:
    """Like `choose`, but only if every writer is known to have stopped and the copy is recent.

    `current_at` is a time at which the copies were not behind, or 0. It bounds the age of a copy that was timestamped
    by another clock. Raises FailedPrecondition.
    """
    promotion = choose([current(home, tables) for home in group.homes], tables, unfit=unfit)
    name, copy = group.homes[0].name, promotion.copy
    advice = mention("volume promote", name) + " goes on from the copy"
    if promotion.writers:
        raise FailedPrecondition(f"{task_name(promotion.writers[0])} has no lease, and may still write; " + advice)
    for later in (home.later_states for home in group.homes):
        if later and all(state.node_id != copy.node_id for state in later):
            raise FailedPrecondition(
                f"{later[0].hostname} has a later state than the copy; "
                + offer(f"flota volume promote --node {shell_words(later[0].hostname, name)}", "`{}`")
                + " goes on from that state"
            )
    if why := why_no_start(group.homes[0], copy, tables):
        raise FailedPrecondition(f"{copy.hostname}, which has the copy, may not run the service: {why}; " + advice)
    node = tables.nodes.get(group.node_id)
    lost_at = seconds(node.status.since) if node is not None and not plan.is_ready(node) else now
    taken_at = seconds(copy.taken_at)
    if current_at and taken_at <= tables.waits_restart_at and copy.epoch == group.homes[0].epoch:
        taken_at = max(taken_at, current_at - plan.oldest_allowed(group.mount))
    if not taken_at:
        raise FailedPrecondition("the age of the copy is unknown; " + advice)
    if lost_at - taken_at > (limit := max(_PERIODS * every(group.mount), _LEAST_AGE)):
        raise FailedPrecondition(f"the copy was more than {limit:g} s old when the home was lost; " + advice)
    return promotion


def promote(tx: Transaction, promotion: Promotion, unattended: bool, now: float) -> None:
    """Store a promotion after the node has turned its copy into the volume.

    Raises FailedPrecondition if the home has changed or returned since the promotion was planned.
    """
    copy, former_id = promotion.copy, promotion.homes[0].node_id
    homes = [current(home, tx) for home in promotion.homes]
    present = choose(homes, tx, copy.node_id)
    if present.copy != copy or present.awaits_stop or (unattended and present.writers):
        raise FailedPrecondition(f"the home of volume {homes[0].name} was back meanwhile")
    if (former := tx.nodes.get(former_id)) is not None:
        # Fail if the former home has returned meanwhile, since it may have been given a task.
        tx.require(former)
    adopted = promotion.adopted
    for task in present.writers:
        leases.end(tx, task.id, f"its volume was promoted on {adopted.hostname}", now)
    for home in homes:
        why = f"volume {home.name} was promoted here"
        hand_over(tx, _promoted(home, adopted), adopted.node_id, adopted.hostname, why, now)


def _promoted(home: VolumeHome, copy: VolumeCopy) -> VolumeHome:
    written = plan.changed(home)
    written.promoted.CopyFrom(copy)
    written.chosen_epoch = home.epoch + 1
    del written.later_states[:]
    written.former_homes.add(node_id=home.node_id, hostname=home.hostname, epoch=home.epoch)
    del written.copies[:]
    # Drop newer copies, because they contain writes that the promoted volume will never have.
    older = (one for one in home.copies if _contains(copy, one))
    written.copies.extend(older)
    return written


def replace_left_readers(tx: Transaction, home: VolumeHome, former: VolumeCopy, now: float, rng: Random) -> None:
    """Replace the tasks that still read the volume on a former home, where they would never see another write.

    Call it once that node answers. Until then, a reader may be writing to other storage.
    """
    tasks = [task for task in tx.tasks.by("node", former.node_id) if not _writes_to([home], task)]
    readers = [task for task in tasks if any(one.id == home.id for one in homes_of(task, tx))]
    replace_tasks(tx, Group([home], tasks=readers), _now_on(home), now, rng)


def replace_global_readers(tx: Transaction, home: VolumeHome, former: VolumeCopy, now: float) -> None:
    """Call it once the former directory is set aside. Until then, their replacements would mount it again."""
    replace_readers(tx, former.node_id, [home.name], _now_on(home), now)


def _now_on(home: VolumeHome) -> str:
    return f"volume {home.name} is now on {home.hostname}"


def forget_former(tx: Transaction, home_id: str, former: VolumeCopy) -> None:
    """Remove a former home from the list, after its directory was renamed or its node was removed."""
    home = tx.volume_homes.get(home_id)
    if home is not None and former in home.former_homes:
        written = plan.changed(home)
        written.former_homes.remove(former)
        tx.update(written)
