"""Describes why a task waits for a missing volume, and the commands that end the wait. Pure."""

from dataclasses import dataclass
from enum import Enum, auto

from flota.manager.store import ReadTables
from flota.manager.volumes.states import lineages
from flota.specs.node_names import node_name
from flota.v1.objects_pb2 import BackupSearch, Node, VolumeHome


class Cause(Enum):
    """Why a task waits."""

    # The home's node was removed, or is ready but lacks the volume or cannot write to it.
    LOST = auto()
    # The home node has a volume of that name, but not with the expected data.
    SWAPPED = auto()
    ONLY_COPY = auto()
    ONLY_BACKUP = auto()
    # A backup target has not been searched yet, or cannot be searched.
    SEARCHING = auto()
    SEARCH_FAILED = auto()


@dataclass(frozen=True)
class Wait:
    """Why a task waits for its volume. `places` are hostnames or backup targets.

    `remedies` are pairs of a purpose and an optional command.
    """

    cause: Cause
    volume: str
    places: tuple[str, ...]
    finding: str
    remedies: tuple[tuple[str, str], ...] = ()

    @property
    def obstacle(self) -> str:
        """The finding and its remedies, as the text for a task's status."""
        steps = [f"{purpose} with `{command}`" if command else purpose for purpose, command in self.remedies]
        return f"{self.finding}; {', or '.join(steps)}" if steps else self.finding

    @property
    def fix(self) -> str:
        """The remedies, formatted for `Problem.fix`."""
        return "; or ".join(f"{purpose}: {command}" if command else purpose for purpose, command in self.remedies)


def of_home(home: VolumeHome, targets: dict[str, bool], tables: ReadTables) -> Wait:
    """Return the wait for a home whose node was removed or lacks the data.

    `targets` maps each of the volume's backup targets to whether the whole backup set must be restored.
    """
    name, node = home.name, tables.nodes.get(home.node_id)
    fault = lineages.fault(home, node) if node is not None else ""
    if node is not None and fault and lineages.why_given_up(home, node):
        promote = "go on from a copy", f"flota volume promote {name}"
        return Wait(Cause.LOST, name, (home.hostname,), f"its storage {fault}", (promote,))
    remedies = [("mount its disk", "")] if node is not None else []
    others = [other for other in lineages.data_holders(name, tables) if other.id != home.node_id]
    for other in sorted(map(node_name, others)):
        remedies.append((f"use the volume on {other}, which may be older or newer,", _accept(other, name)))
    if home.copies:
        remedies.append(("go on from a copy", f"flota volume promote {name}"))
    elif not fault:
        remedies += [_restore(name, target, " --set" * is_set) for target, is_set in targets.items()]
    if node is None:
        remedies.append(("start empty", _accept("NODE", name)))
        return Wait(Cause.LOST, name, (home.hostname,), "that node was removed", tuple(remedies))
    if fault:
        remedies.append(("use it as it is", _accept(home.hostname, name)))
        return Wait(Cause.SWAPPED, name, (home.hostname,), f"its storage {fault}", tuple(remedies))
    remedies.append(_start_empty(name, home.hostname))
    return Wait(Cause.LOST, name, (home.hostname,), "that node has lost it", tuple(remedies))


def of_copies(name: str, nodes: list[Node]) -> Wait:
    """Return the `Wait` for a volume that exists only as copies on `nodes`."""
    remedies = ("go on from it", f"flota volume promote {name}"), _start_empty(name)
    return Wait(Cause.ONLY_COPY, name, tuple(sorted(map(node_name, nodes))), "only a copy is left", remedies)


def of_search(name: str, target: str, search: BackupSearch | None, tables: ReadTables) -> Wait:
    """Return the wait for a volume that no node has, given a pending, failed or successful search for its backup."""
    place = (f"backup target {target}",)
    if search is None:
        return Wait(Cause.SEARCHING, name, place, "checking whether it has a backup")
    if search.error:
        finding = f"cannot check whether it has a backup: {search.error}"
        return Wait(Cause.SEARCH_FAILED, name, place, finding, (("make the target reachable", ""), _start_empty(name)))
    finding = f"only a backup of {search.time.ToDatetime():%Y-%m-%d %H:%M} UTC is left"
    options, hostname = " --set" * search.is_of_set, search.hostname
    # A reader may have created an empty volume, which only a restore in place replaces.
    if holders := sorted(map(node_name, tables.nodes.by("volume", name))):
        options, hostname = f"{options} --in-place", hostname if hostname in holders else holders[0]
    options += f" --node {hostname}" if hostname else ""
    return Wait(Cause.ONLY_BACKUP, name, place, finding, (_restore(name, target, options), _start_empty(name)))


def _restore(name: str, target: str, options: str = "") -> tuple[str, str]:
    return "restore a backup", f"flota volume backup restore --from {target}{options} {name}"


def _start_empty(name: str, hostname: str = "NODE") -> tuple[str, str]:
    return "start empty", f"flota volume create --node {hostname} {name}"


def _accept(hostname: str, name: str) -> str:
    return f"flota volume create --accept --node {hostname} {name}"
