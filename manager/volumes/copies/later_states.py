"""Finds nodes that have writes which a volume's home lacks, as after the restore of a machine's snapshot.

Only what the nodes read beside their data is compared, because the store may have been restored too. The result is
`VolumeHome.later_states`. It stops no task: a user chooses with `volume promote` or `volume create --accept`.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial

from flota.manager.clocks.clock import Clock
from flota.manager.homes.states import lineages
from flota.manager.loops.keyed_controller import KeyedController
from flota.manager.store import Event, Store, Transaction
from flota.manager.volumes.copies import kept_states, plan, promotion, restored_nodes, surveys
from flota.manager.volumes.copies.nodes import CopyNodes
from flota.manager.volumes.copies.rediscovery import common_serial
from flota.rpc.errors import FailedPrecondition
from flota.specs.nodes.node_names import node_name
from flota.specs.volumes.states import needs_choice, newest_first, of_directory
from flota.specs.volumes.volume_moves import is_unfinished, recorded_serial
from flota.v1.objects_pb2 import Node, VolumeCopy, VolumeHome
from flota.v1.volume_transfers_pb2 import MeasureVolumesResponse

# Seconds between comparisons while no node changes.
_INTERVAL = 30.0


class LaterStates(KeyedController[str]):
    """The keys are the ids of homes."""

    name = "later-states"
    kinds = ("node", "volume_home")
    batch_delay = 0.5

    def __init__(self, store: Store, clock: Clock, nodes: CopyNodes) -> None:
        super().__init__(store, clock)
        self._nodes = nodes

    def _all_keys(self) -> list[str]:
        return [home.id for home in self._store.volume_homes]

    def _keys_of(self, event: Event) -> Iterable[str]:
        match event.object, event.old:
            case VolumeHome() as home, VolumeHome() as old if _compared(home) == _compared(old):
                return ()
            case VolumeHome() as home, _:
                return [home.id]
            case Node() as node, old:
                before = old if isinstance(old, Node) else Node()
                volumes = (*node.description.volumes, *before.description.volumes)
                names = sorted({volume.name.removesuffix(".copy") for volume in volumes})
                return [home.id for name in names for home in self._store.volume_homes.by("name", name)]
        return ()

    async def _reconcile(self, key: str) -> float | None:
        home = self._store.volume_homes.get(key)
        if home is None:
            return None
        others = surveys.other_holders(home, self._store)
        if not is_unfinished(home.move) and not home.restore.active:
            may_fail_over = bool(home.copies) and promotion.is_lost([home], self._store)
            answers: surveys.Answers = {}
            if may_fail_over or plan.is_ready(self._store.nodes.get(home.node_id)):
                answers = await surveys.ask(self._nodes, filter(plan.is_ready, others), [home.name])
            later = await self._later_states(home, others, answers, may_fail_over)
            are_gone = may_fail_over and _are_copies_gone(home, answers)
            is_newest = False
            if not later and restored_nodes.went_back([home], self._store):
                is_newest = (await restored_nodes.survey([home], self._store, self._nodes)).is_home_newest
            if (later, is_newest, are_gone) != (list(home.later_states), home.has_newest_state, home.are_copies_gone):
                await self._store.update(
                    partial(_record, home=home, later=later, is_newest=is_newest, are_gone=are_gone)
                )
            elif not later:
                await kept_states.set_aside_strays(home, self._store, self._nodes)
        return _INTERVAL if others or self._store.nodes.by("volume", f"{home.name}.copy") else None

    async def _later_states(
        self, home: VolumeHome, others: list[Node], answers: surveys.Answers, may_fail_over: bool
    ) -> list[VolumeCopy]:
        """Return the later states, newest first. Without an answer from both nodes, the last result stands."""
        ids = {node.id for node in others}
        known = [state for state in home.later_states if state.node_id in ids]
        node = self._store.nodes.get(home.node_id)
        at_home = await surveys.ask(self._nodes, [node] if answers and plan.is_ready(node) else [], [home.name])
        if at_home and (own := at_home[home.node_id].volumes.get(home.name)) is not None:
            later = _records(home, others, answers, lambda _, use: needs_choice(own, use, lineages.chosen_epoch(home)))
            return [*later, *(state for state in known if state.node_id not in answers)]
        later = _records(home, others, answers, partial(_is_later_than_copy, home, answers)) if may_fail_over else []
        found_ids = {state.node_id for state in later}
        return [*later, *(state for state in known if state.node_id not in found_ids)]


def _records(
    home: VolumeHome,
    nodes: Sequence[Node],
    answers: surveys.Answers,
    is_later: Callable[[Node, MeasureVolumesResponse.Use], bool],
) -> list[VolumeCopy]:
    """Return a record for each node with a later directory, newest first."""
    found = []
    for node in nodes:
        uses = surveys.directories(answers.get(node.id, MeasureVolumesResponse()), home.name)
        found += [(node, use) for use in uses if is_later(node, use)][:1]
    # Of two forks, the one with the higher epoch was in use last. A volume may have more writes than its copy.
    found.sort(key=lambda pair: (-pair[1].epoch, pair[1].HasField("synced_at")))
    found = newest_first(found, lambda pair: of_directory(pair[1]))
    return [surveys.as_record(node, use, use.serial) for node, use in found]


def _is_later_than_copy(
    home: VolumeHome, answers: surveys.Answers, node: Node, use: MeasureVolumesResponse.Use
) -> bool:
    """Whether restored managers would pass over this directory if they promoted the lost home's newest copy."""
    if not restored_nodes.is_of_forgotten_handover(use, home, recorded_serial(home, node.id)):
        return False
    # A failover takes another copy of the same age if the first is away or has vanished.
    at_copies = (answers[copy.node_id] for copy in home.copies if copy.node_id in answers)
    copies = [copy for answer in at_copies for copy in surveys.directories(answer, home.name)]
    return bool(copies) and needs_choice(copies[0], use, lineages.chosen_epoch(home))


def _are_copies_gone(home: VolumeHome, answers: surveys.Answers) -> bool:
    """Whether no recorded copy is complete, as on a machine that was restored to the middle of its first sync."""
    return all(
        copy.node_id in answers and not surveys.directories(answers[copy.node_id], home.name) for copy in home.copies
    )


def _compared(home: VolumeHome) -> tuple[object, ...]:
    """Return the fields whose change calls for a new comparison."""
    return home.epoch, home.move, home.lineage.created_at, bool(home.later_states)


def _record(tx: Transaction, home: VolumeHome, later: list[VolumeCopy], is_newest: bool, are_gone: bool) -> None:
    stored = tx.volume_homes.get(home.id)
    if stored is not None and stored.epoch == home.epoch and stored.lineage.created_at == home.lineage.created_at:
        changed = plan.changed(stored)
        del changed.later_states[:]
        changed.later_states.extend(later)
        changed.has_newest_state = is_newest
        changed.are_copies_gone = are_gone
        tx.update(changed)


async def abandoned(homes: Sequence[VolumeHome], node: Node, nodes: CopyNodes) -> list[VolumeHome]:
    """Return the homes as lost, with the node's state as their only copy, so that it can be promoted.

    Raises FlotaError.
    """
    names = [home.name for home in homes]
    answer = await nodes.states(node.id, names)
    uses = [use for name in names for use in surveys.directories(answer, name)[:1]]
    if len(uses) < len(names) or not (serial := common_serial(uses)):
        raise FailedPrecondition(f"{node_name(node)} has no whole state of volume {' and '.join(names)}")
    changed = list(map(plan.changed, homes))
    for home, use in zip(changed, uses, strict=True):
        # The new epoch also discards the result of a sync cycle in progress.
        home.abandoned_epoch = home.epoch = max(home.epoch, use.epoch) + 1
        del home.copies[:]
        home.copies.append(surveys.as_record(node, uses[0], serial))
        home.copies[0].epoch = use.epoch
    return changed
