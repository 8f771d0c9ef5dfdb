"""Decides which tasks to probe next, and which are suspected to be dead. Pure.

All ready tasks are probed in rotation, interleaved by node, so that each probe cycle covers as many nodes as possible.
When one task stops or starts answering, all tasks of its node are probed next. The number of probes per cycle is
limited, regardless of the cluster's size.

A node that is in contact with the leader reports the end of a task sooner than probes could find it. Probes only have
to find the failure of that node or of the path to it, so one task on each network represents the others.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping, Set
from itertools import chain, islice, zip_longest

from flota.overlay.probing.liveness.readiness import Place
from flota.v1.dispatcher_pb2 import NetworkPeer

type Peers = Mapping[str, Mapping[str, NetworkPeer]]
# Whether the end of a task may be left to the managers, which would report it at once.
type IsReported = Callable[[NetworkPeer], bool]
# (network ID, node ID). An encrypted network has tunnels of its own, so one network can fail while another works.
type _Path = tuple[str, str]

# The number of consecutive unanswered probes after which a task is suspected.
MISSES = 3
# The maximum probes per cycle. _CALM_ROUND is the default. _FULL_ROUND applies while no manager is reachable, or while
# out-of-turn probes are pending.
_CALM_ROUND, _FULL_ROUND = 20, 100


class Suspicion:
    """A failure detector for tasks. Call `choose` and `record` alternately.

    `peers` are the ready tasks by network. `alone` means that no manager is reachable.
    """

    def __init__(self, may_be_filtered: Callable[[NetworkPeer], bool] = lambda peer: False) -> None:
        self._may_be_filtered = may_be_filtered
        self._turns: deque[Place] = deque()
        # Tasks to probe out of turn, and the miss counts of unresponsive tasks. Both are ordered, oldest probe first.
        self._urgent: dict[Place, None] = {}
        self._misses: dict[Place, int] = {}
        # The tasks that have answered, with the cycle of their last answer.
        self._answered_in: dict[Place, int] = {}
        # The paths on which a task has missed MISSES probes since the last answer.
        self._dead_paths: set[_Path] = set()
        self._cycle = 0
        # The tasks that were left out of this cycle, by the task that was probed in their place.
        self._represented: dict[Place, list[Place]] = {}

    @property
    def is_calm(self) -> bool:
        """Whether no task is waiting for an out-of-turn probe."""
        return not self._urgent

    def choose(self, peers: Peers, alone: bool, is_reported: IsReported = lambda peer: False) -> list[Place]:
        """The tasks to probe now."""
        self._cycle += 1
        self._misses = {place: count for place, count in self._misses.items() if _peer(peers, place) is not None}
        if not self._turns:
            self._turns.extend(_by_turns(peers))
            self._answered_in = {place: self._answered_in[place] for place in self._answered_in.keys() & self._turns}
        limit = _FULL_ROUND if alone or self._urgent else _CALM_ROUND
        chosen = dict.fromkeys(islice(self._urgent, limit))
        for place in chosen:
            del self._urgent[place]
        chosen.update(dict.fromkeys(islice(self._misses, (limit - len(chosen)) // 2)))
        out_of_turn = set(chosen)
        while self._turns and len(chosen) < limit:
            chosen[self._turns.popleft()] = None
        self._represented = self._representatives(peers, chosen.keys() - out_of_turn, is_reported)
        left_out = set(chain.from_iterable(self._represented.values()))
        return [place for place in chosen if place not in left_out and _peer(peers, place) is not None]

    def _representatives(
        self, peers: Peers, places: Iterable[Place], is_reported: IsReported
    ) -> dict[Place, list[Place]]:
        """For each node and network, map the task with the oldest answer to the others that need no probe."""
        groups: dict[tuple[str, str], list[Place]] = {}
        for place in places:
            peer = _peer(peers, place)
            if peer is not None and place in self._answered_in and place not in self._misses and is_reported(peer):
                groups.setdefault((peer.node_id, peer.network_id), []).append(place)
        ordered = (sorted(group, key=self._answered_in.__getitem__) for group in groups.values())
        return {group[0]: group[1:] for group in ordered}

    def record(self, peers: Peers, answers: Mapping[Place, bool]) -> None:
        """Record the results of a probe cycle. `answers` omits tasks that could not be probed."""
        changed_nodes, answering = set(), set()
        for place, answered in answers.items():
            if (peer := _peer(peers, place)) is None:
                continue
            misses = self._misses.pop(place, 0)
            if answered:
                self._answered_in[place] = self._cycle
                answering.add(_path_to(peer))
            else:
                self._misses[place] = misses + 1
                if misses + 1 < MISSES:
                    self._urgent[place] = None
                elif not self._may_ignore_probes(place, peer):
                    self._dead_paths.add(_path_to(peer))
                # They share the miss, so that the tasks of a dead node are suspected as early as if all were probed.
                for other in self._represented.pop(place, ()):
                    self._misses.setdefault(other, 1)
                    self._urgent[other] = None
            if answered == bool(misses):
                changed_nodes.add((peer.node_id, answered))
        self._dead_paths -= answering
        if changed_nodes:
            self._probe_neighbours(peers, changed_nodes)

    def inherit_misses(self, peers: Iterable[NetworkPeer]) -> bool:
        """Count new ready tasks behind dead paths as unreachable, until their own first answer.

        Otherwise each would get requests until it had missed MISSES probes. Returns whether there is such a task.
        """
        places = ((peer.network_id, peer.task_id) for peer in peers if _path_to(peer) in self._dead_paths)
        new = [place for place in places if place not in self._answered_in and place not in self._misses]
        self._misses |= dict.fromkeys(new, MISSES)
        self._urgent |= dict.fromkeys(new)
        return bool(new)

    def suspects(self, peers: Peers, alone: bool) -> set[Place]:
        """Return the suspected tasks. While the managers are reachable, those that may ignore probes are exempt."""
        return {
            place
            for place, count in self._misses.items()
            if count >= MISSES and (peer := _peer(peers, place)) is not None
            if alone or not self._may_ignore_probes(place, peer)
        }

    def _may_ignore_probes(self, place: Place, peer: NetworkPeer) -> bool:
        """Any other task that has never answered is behind a dead path."""
        return place not in self._answered_in and self._may_be_filtered(peer)

    def _probe_neighbours(self, peers: Peers, changed_nodes: Set[tuple[str, bool]]) -> None:
        for network_id, tasks in peers.items():
            for task_id, peer in tasks.items():
                if (peer.node_id, (network_id, task_id) in self._misses) in changed_nodes:
                    self._urgent[network_id, task_id] = None


def _peer(peers: Peers, place: Place) -> NetworkPeer | None:
    return peers.get(place[0], {}).get(place[1])


def _path_to(peer: NetworkPeer) -> _Path:
    return peer.network_id, peer.node_id


def _by_turns(peers: Peers) -> list[Place]:
    by_node: dict[str, list[Place]] = {}
    for network_id, tasks in peers.items():
        for task_id, peer in tasks.items():
            by_node.setdefault(peer.node_id, []).append((network_id, task_id))
    return [place for place in chain.from_iterable(zip_longest(*by_node.values())) if place is not None]
