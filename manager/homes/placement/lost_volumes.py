"""Describes why a task waits for a missing volume, and the commands that end the wait. Pure."""

from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from flota.manager.homes.states import lineages
from flota.manager.store import ReadTables
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import Diagnostic, Wording, joined, mention, offer
from flota.specs.nodes.node_names import node_name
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


class Remedy(NamedTuple):
    """A way to end a wait. `loss` is what the volume lacks afterwards, if its purpose does not say so."""

    purpose: str
    command: str = ""
    loss: str = ""
    # The command in a sentence, if a client has a control for it.
    control: Diagnostic | None = None

    @property
    def in_status(self) -> Wording:
        """The text for a task's status."""
        if not self.command:
            return self.purpose
        return f"{self.purpose} with " + (self.control or offer(self.command, "`{}`")) + self._caveat

    @property
    def in_fix(self) -> Diagnostic:
        """The text for `Problem.fix`."""
        return f"{self.purpose}{self._caveat}: " + offer(self.command) if self.command else Diagnostic(self.purpose)

    @property
    def _caveat(self) -> str:
        return f" (without {self.loss})" if self.loss else ""


_NO_NODE = Remedy("make another node available to the service, to start empty there")


@dataclass(frozen=True)
class Wait:
    """Why a task waits for its volume. `places` are hostnames or backup targets."""

    cause: Cause
    volume: str
    places: tuple[str, ...]
    finding: str
    remedies: tuple[Remedy, ...] = ()

    @property
    def obstacle(self) -> Wording:
        """The finding and its remedies, as the text for a task's status."""
        steps = [remedy.in_status for remedy in self.remedies]
        return f"{self.finding}; " + joined(steps, ", or ") if steps else self.finding

    @property
    def fix(self) -> Diagnostic:
        """The remedies, formatted for `Problem.fix`."""
        return joined((remedy.in_fix for remedy in self.remedies), "; or ")


def of_home(home: VolumeHome, targets: dict[str, bool], empty_on: str, tables: ReadTables) -> Wait:
    """Return the wait for a home whose node was removed or lacks the data.

    `targets` maps each of the volume's backup targets to whether the whole backup set must be restored.
    `empty_on`, here and below, is the node on which the task could start empty, if there is one.
    """
    name, node = home.name, tables.nodes.get(home.node_id)
    fault = lineages.fault(home, node) if node is not None else ""
    if node is not None and fault and lineages.why_given_up(home, node):
        promote = _promote(name)
        if lineages.is_readable(home, node):
            promote = promote._replace(loss="")
        return Wait(Cause.LOST, name, (home.hostname,), f"its storage {fault}", (promote,))
    remedies = [Remedy("mount its disk")] if node is not None else []
    others = [other for other in lineages.data_holders(name, tables) if other.id != home.node_id]
    for other in sorted(map(node_name, others)):
        remedies.append(Remedy(f"use the volume on {other}, which may be older or newer,", _accept(other, name)))
    if node is not None and home.has_newest_state and lineages.went_back(home, node):
        fault += ", and no node has a later one"
    elif not home.are_copies_gone and any(_may_have_copy(tables.nodes.get(copy.node_id), name) for copy in home.copies):
        remedies.append(_promote(name))
    elif not fault:
        remedies += [_restore(name, target, *["--set"] * is_set) for target, is_set in targets.items()]
    if node is None:
        remedies.append(Remedy("start empty", _accept(empty_on, name)) if empty_on else _NO_NODE)
        return Wait(Cause.LOST, name, (home.hostname,), "that node was removed", tuple(remedies))
    if fault:
        if lineages.has_writable_volumes(node):
            remedies.append(Remedy("use it as it is", _accept(home.hostname, name), "any later writes"))
        return Wait(Cause.SWAPPED, name, (home.hostname,), f"its storage {fault}", tuple(remedies))
    remedies.append(_start_empty(name, home.hostname))
    return Wait(Cause.LOST, name, (home.hostname,), "that node has lost it", tuple(remedies))


def of_copies(name: str, nodes: list[Node], empty_on: str = "") -> Wait:
    """Return the `Wait` for a volume that exists only as copies on `nodes`."""
    hostnames = tuple(sorted(map(node_name, nodes)))
    choices = [_promote(name, source="it")]
    if len(nodes) > 1:
        choices = [_promote(name, "--node", hostname) for hostname in hostnames]
    return Wait(Cause.ONLY_COPY, name, hostnames, "only a copy is left", (*choices, _start_empty(name, empty_on)))


def of_search(name: str, target: str, search: BackupSearch | None, empty_on: str, tables: ReadTables) -> Wait:
    """Return the wait for a volume that no node has, given a pending, failed or successful search for its backup."""
    place = (f"backup target {target}",)
    if search is None:
        return Wait(Cause.SEARCHING, name, place, "checking whether it has a backup")
    if search.error:
        finding = f"cannot check whether it has a backup: {search.error}"
        return Wait(
            Cause.SEARCH_FAILED,
            name,
            place,
            finding,
            (Remedy("make the target reachable"), _start_empty(name, empty_on)),
        )
    finding = f"only a backup of {search.time.ToDatetime():%Y-%m-%d %H:%M} UTC is left"
    options, hostname = ["--set"] * search.is_of_set, search.hostname
    # A reader may have created an empty volume, which only a restore in place replaces.
    if holders := sorted(map(node_name, tables.nodes.by("volume", name))):
        options, hostname = [*options, "--in-place"], hostname if hostname in holders else holders[0]
    options += ["--node", hostname] if hostname else []
    return Wait(
        Cause.ONLY_BACKUP, name, place, finding, (_restore(name, target, *options), _start_empty(name, empty_on))
    )


def _may_have_copy(node: Node | None, name: str) -> bool:
    """Whether a recorded copy may still exist. An interrupted promotion has given it the volume's name."""
    return node is not None and any(lineages.reported(node, one) is not None for one in (f"{name}.copy", name))


def _promote(name: str, *options: str, source: str = "a copy") -> Remedy:
    command = f"flota volume promote {shell_words(*options, name)}"
    control = None if options else mention("volume promote", name)
    return Remedy(f"go on from {source}", command, "the writes since its last sync", control)


def _restore(name: str, target: str, *options: str) -> Remedy:
    return Remedy(
        "restore a backup",
        f"flota volume backup restore --from {shell_words(target, *options, name)}",
        "later writes",
    )


def _start_empty(name: str, hostname: str) -> Remedy:
    return Remedy("start empty", f"flota volume create --node {shell_words(hostname, name)}") if hostname else _NO_NODE


def _accept(hostname: str, name: str) -> str:
    return f"flota volume create --accept --node {shell_words(hostname, name)}"
