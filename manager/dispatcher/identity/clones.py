"""Tells a node that has moved from a second machine with a copy of its disk. Pure; times are parameters.

A machine that asks for a node's session, and is not the one that had it last, is a claimant. It waits until the last
machine is known to be gone, and is a clone if that one goes on sending heartbeats. A clone stops for good
(node/clone.py), so the verdict needs proof. Two heartbeats after the claim are proof: a worker has one heartbeat under
way at a time, so the second was sent after the claim had arrived, however long messages were queued.

A clone that comes while the original is off or cut off gets the node. If the original returns within a day, it takes
the node back, and the clone is a claimant again. Later the volumes that matter are more likely those of the machine
that has been the node since. Which machines had a node is in the store, so it does not depend on the leader.
No former machine takes the node from one that a user has confirmed with `swarm join`.
"""

from dataclasses import dataclass, field
from typing import NamedTuple

from flota.manager.clock import seconds, timestamp
from flota.manager.dispatcher.session import Session
from flota.rpc.errors import AlreadyExists, Unavailable
from flota.specs.node_names import node_name
from flota.v1.objects_pb2 import FormerMachine, Node, NodeDescription
from flota.v1.types_pb2 import NodeState

_PROOF = 2
# Seconds that a machine without a session has to return before another one gets the node; and if it has announced a
# restart of its daemon, counted from the announcement.
RETURN_WITHIN, RESTART_WITHIN = 5.0, 30.0
# Seconds for which a claim or a clone is remembered after it was last heard of. Clones report every three.
_REMEMBERED = 12.0
_MAX_PER_NODE = 16
# Seconds in which a machine that has lost its node to a clone takes it back.
BACK_WITHIN = 24 * 3600.0


class Machine(NamedTuple):
    """What tells machines with one disk apart. The address that managers see does not: routers change it."""

    boot_id: str
    address: str
    hardware_id: str = ""

    @classmethod
    def of(cls, told: NodeDescription | FormerMachine) -> "Machine":
        """The machine that has described itself."""
        return cls(told.boot_id[:64], told.data_path_address[:64], told.hardware_id[:64])

    def differs_from(self, other: "Machine") -> bool:
        """Whether it is another boot, or at another address."""
        return _differ(self.boot_id, other.boot_id) or _differ(self.address, other.address)


def note_machine(node: Node, told: NodeDescription, wall: float) -> None:
    """Update the former machines of a node that is about to get this description."""
    holder, successor = Machine.of(node.description), Machine.of(told)
    if not successor.differs_from(holder):
        return
    formers = _formers(node, wall)
    boot_id, address, hardware_id = holder
    lost = FormerMachine(boot_id=boot_id, data_path_address=address, hardware_id=hardware_id, lost_at=timestamp(wall))
    if places := _places_of(successor, holder, formers):
        lost.got_at.CopyFrom(formers[places[-1]].lost_at)
        node.displaced_machine.CopyFrom(lost)
        del formers[places[0] :]
    elif len(formers) < _MAX_PER_NODE:
        formers.append(lost)
    # Each machine dates its confirmation by its own clock, so a new one is one that has not been seen.
    seen = dict.fromkeys(filter(None, [*node.former_confirmations, node.description.confirmed_at]))
    node.former_confirmations[:] = list(seen)[-_MAX_PER_NODE:]
    if told.confirmed_at and told.confirmed_at not in seen:
        formers.clear()
    del node.former_machines[:]
    node.former_machines.extend(formers)


def _formers(node: Node, wall: float) -> list[FormerMachine]:
    return [one for one in node.former_machines if wall < seconds(one.lost_at) + BACK_WITHIN]


def _places_of(claimant: Machine, holder: Machine, formers: list[FormerMachine]) -> list[int]:
    """Where the claimant is among those that had the node before the holder."""
    return [place for place, one in enumerate(formers) if _is_same(Machine.of(one), claimant, holder)]


def _is_same(earlier: Machine, claimant: Machine, holder: Machine) -> bool:
    if _differ(earlier.hardware_id, claimant.hardware_id):
        return False
    if earlier.boot_id == claimant.boot_id and not _differ(earlier.address, claimant.address):
        return True
    # Machines are mostly switched off to be cloned. Then their hardware tells the original, or else its address.
    if earlier.hardware_id == claimant.hardware_id and _differ(holder.hardware_id, claimant.hardware_id):
        return True
    is_at_home = earlier.address == claimant.address and _differ(holder.address, claimant.address)
    return is_at_home and _differ(earlier.boot_id, holder.boot_id)


@dataclass(slots=True)
class _Claim:
    since: float
    last: float
    # The session that it competes with, and how many heartbeats that had sent when the claim came.
    rival: Session | None
    heartbeats: int


@dataclass(slots=True)
class _Contest:
    claims: dict[Machine, _Claim] = field(default_factory=dict)
    # Address → when it was last heard of.
    clones: dict[str, float] = field(default_factory=dict)


class Clones:
    """The claimants and clones of all nodes, for one term."""

    def __init__(self) -> None:
        self._contests: dict[str, _Contest] = {}

    def check(
        self, node: Node, claimant: Machine, seen: str, live: Session | None, overdue: bool, now: float, wall: float
    ) -> None:
        """Returns if the claimant, seen at the address `seen`, may have the node's session.

        `live` is the session whose stream is open, `overdue` whether that has fallen silent.
        Raises AlreadyExists (it is a clone), Unavailable (that is not known yet).
        """
        last = Machine(*live.machine) if live is not None else Machine.of(node.description)
        if not claimant.differs_from(last):
            return
        if _places_of(claimant, last, _formers(node, wall)):
            self._hand_over(node.id, now)
            return
        rebooted = _differ(last.boot_id, claimant.boot_id)
        moved = _differ(last.address, claimant.address)
        claim = self._claim(node.id, claimant, live, now)
        name, there = node_name(node), last.address or node.status.address
        if live is not None and live.heartbeats >= claim.heartbeats + _PROOF:
            self.report(node.id, seen, now)
            # Its next claim needs proof again: the original may have been switched off for it.
            self._contest(node.id, now).claims.pop(claimant, None)
            raise AlreadyExists(f"node {name} is running at {there}, and this machine has a copy of its disk")
        is_elsewhere = rebooted and (moved or _differ(node.status.address, seen))
        if live is not None:
            waits = is_elsewhere or not overdue
        elif node.status.HasField("back_by"):
            waits = is_elsewhere and wall < seconds(node.status.since) + RESTART_WITHIN
        else:
            is_down = node.status.state == NodeState.NODE_STATE_DOWN
            waits = is_elsewhere and not is_down and now < claim.since + RETURN_WITHIN
        if waits:
            raise Unavailable(
                f"node {name} may still be running at {there}: waiting to see whether it has moved here, or this "
                "machine is a clone of it"
            )
        self._hand_over(node.id, now)

    def _hand_over(self, node_id: str, now: float) -> None:
        """Claims against the last machine say nothing about the next one."""
        self._contest(node_id, now).claims.clear()

    def report(self, node_id: str, address: str, now: float) -> None:
        """A clone of the node runs at this address."""
        clones = self._contest(node_id, now).clones
        if address in clones or len(clones) < _MAX_PER_NODE:
            clones[address] = now

    def of(self, node_id: str, now: float) -> list[str]:
        """Addresses of the node's clones."""
        return sorted(self._contest(node_id, now).clones) if node_id in self._contests else []

    def forget(self, node_id: str) -> None:
        """The node was removed."""
        self._contests.pop(node_id, None)

    def _claim(self, node_id: str, claimant: Machine, live: Session | None, now: float) -> _Claim:
        claims = self._contest(node_id, now).claims
        claim = claims.get(claimant)
        if claim is None or claim.rival is not live:
            claim = _Claim(now, now, live, live.heartbeats if live is not None else 0)
            if claimant in claims or len(claims) < _MAX_PER_NODE:
                claims[claimant] = claim
        claim.last = now
        return claim

    def _contest(self, node_id: str, now: float) -> _Contest:
        contest = self._contests.setdefault(node_id, _Contest())
        contest.claims = {who: claim for who, claim in contest.claims.items() if claim.last > now - _REMEMBERED}
        contest.clones = {where: last for where, last in contest.clones.items() if last > now - _REMEMBERED}
        return contest


def _differ(one: str, other: str) -> bool:
    """Older workers tell no boot id."""
    return bool(one and other) and one != other
