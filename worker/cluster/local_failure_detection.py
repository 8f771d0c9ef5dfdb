"""Failure detection that works without managers: the worker keeps connections away from dead tasks.

The worker sees its own tasks exit or become unhealthy, and probes the tasks of other nodes (probing/liveness). For a
crashed task, it determines whether a manager will replace the task or its controller must restart it
(tasks/restarting.py).
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Set
from contextlib import closing

import structlog

from flota.base.background import cancel
from flota.base.timer_alignment import aligned
from flota.overlay import Network, OverlayError
from flota.overlay.probing.liveness.answers import LAN_TIME, TIMEOUT, Sent, nodes_without_answer
from flota.overlay.probing.liveness.hold_limit import HoldLimit
from flota.overlay.probing.liveness.readiness import Apply, Place, Readiness
from flota.overlay.probing.liveness.suspicion import Suspicion
from flota.v1.dispatcher_pb2 import AssignmentChange, NetworkPeer
from flota.v1.types_pb2 import TaskStatus
from flota.worker.agent.reporter import Reporter
from flota.worker.cluster.saved_networks import SavedNetworks
from flota.worker.tasks.state_machine import is_over

_log = structlog.get_logger("worker")
# Seconds between checks of an unresponsive session.
_POLL_INTERVAL = 0.25
# Seconds that a new worker waits for the managers before it uses the networks that the previous worker saved.
_FIRST_WAIT = 2.0


class Autonomy:
    """Local failure detection, one instance per membership. Pass it assignments and task statuses, and call `run`.

    It forwards the assignments to the network and the reverse proxy.
    """

    def __init__(
        self,
        node_id: str,
        network: Network,
        reverse_proxy: Apply,
        saved: SavedNetworks,
        reporter: Reporter,
        has_session: Callable[[], bool],
        absent_nodes: Callable[[], Set[str] | None] = lambda: None,
    ) -> None:
        """`absent_nodes` returns the nodes that the leader does not hear from, or None to probe every task."""
        self._absent_nodes = absent_nodes
        self._node_id = node_id
        self._network = network
        self._reporter = reporter
        self._has_session = has_session
        self._reverse_proxy = reverse_proxy
        self._saved = saved
        self._has_assignments = False
        self._hold_limit = HoldLimit(self._pass_on)
        self._readiness = Readiness(self._hold_limit.apply)
        self._suspicion = Suspicion(lambda peer: network.lost_tasks.may_be_filtered(peer))
        self._avoided: set[str] = set()
        self._woken = asyncio.Event()

    def wake(self) -> None:
        """End the wait of a node that has nothing to probe. Call this when the session fails."""
        self._woken.set()

    def apply(self, changes: Iterable[AssignmentChange], complete: bool) -> None:
        """Apply the managers' assignments."""
        self._has_assignments = True
        self._saved.discard()
        changes = list(changes)
        self._readiness.apply(changes, complete)
        peers = (change.peer for change in changes if change.HasField("peer"))
        if self._suspicion.inherit_misses(peer for peer in peers if peer.ready and _probed_address(peer)):
            self._avoid_suspects()
        self.wake()

    def _pass_on(self, changes: Iterable[AssignmentChange], complete: bool) -> None:
        try:
            self._network.apply(changes, complete)
        finally:
            # Saved networks have no certificates, so the reverse proxy keeps its configuration until managers respond.
            if self._has_assignments:
                self._reverse_proxy(changes, complete)

    def avoids(self, place: Place) -> bool:
        """Whether connections avoid a task because it fails probes."""
        return self._readiness.is_avoided(place)

    def save(self) -> None:
        """Save the networks for the next worker, unless they are already saved."""
        if self._has_assignments and not self._saved.exists:
            self._saved.save(self._readiness.uncorrected(self._network.view().model.assignments()))

    def observed(self, task_id: str, status: TaskStatus) -> None:
        """Record the status of a local task."""
        unready = status.container.unhealthy and not is_over(status.state)
        self._readiness.set_down(task_id, unready or is_over(status.state))
        (self._network.probes.unready.add if unready else self._network.probes.unready.discard)(task_id)
        self.wake()

    def forget(self, task_id: str) -> None:
        """Forget a local task that has been removed."""
        self._readiness.set_down(task_id, False)

    async def managers_take_over(self, task_id: str, status: TaskStatus, timeout_seconds: float) -> bool:
        """Whether a manager responds within `timeout_seconds`, and will therefore replace the crashed task.

        The check resends the `status` from before the crash. If the crash itself were reported and the response lost,
        the managers might start a replacement task while this node restarts the original.
        """
        self._readiness.set_down(task_id, True)
        self._reporter.put(task_id, status)
        answer = asyncio.create_task(self._reporter.delivered(task_id))
        try:
            await asyncio.wait([answer], timeout=timeout_seconds)
            while not answer.done() and self._has_session():
                await asyncio.wait([answer], timeout=_POLL_INTERVAL)
            return answer.done()
        finally:
            await cancel(answer)

    async def run(self) -> None:
        """Probe tasks until cancelled."""
        with closing(self._hold_limit):
            await self._probe_always()

    async def _probe_always(self) -> None:
        await asyncio.sleep(_FIRST_WAIT)
        if not self._has_assignments and (saved := self._saved.load()):
            _log.warning("no manager answers: using the networks as the last worker knew them")
            self._readiness.apply(saved, complete=True)
        while True:
            self._woken.clear()
            if not self._has_session():
                self.save()
            await self._network.probes.mute()
            await self._probe()
            if self._has_session() and self._suspicion.is_calm:
                await self._network.probes.mute()
                await asyncio.sleep(aligned(TIMEOUT))
                if not (self._peers() or self._avoided or self._network.probes.has_unready):
                    await self._woken.wait()

    async def probe_data_path(self) -> None:
        """Report paths that lose traffic, including those to tasks that this node avoids. Runs until cancelled."""
        await self._network.data_path.run(self._readiness.ready, self._has_session)

    def _peers(self) -> dict[str, Mapping[str, NetworkPeer]]:
        # Local tasks are probed too: if they also fail, the failures of remote tasks prove nothing.
        return {
            network_id: tasks
            for network_id, tasks in self._readiness.ready.items()
            if any(peer.node_id != self._node_id for peer in tasks.values())
        }

    async def _probe(self) -> None:
        peers = self._peers()
        # By network and address.
        targets: dict[str, dict[str, NetworkPeer]] = {}
        for network_id, task_id in self._suspicion.choose(peers, not self._has_session(), self._needs_no_probe):
            peer = peers[network_id][task_id]
            if address := _probed_address(peer):
                targets.setdefault(network_id, {})[address] = peer
        sent: dict[Sent, dict[str, NetworkPeer]] = {}

        async def probe(network_id: str, tasks: dict[str, NetworkPeer]) -> None:
            try:
                sent[await self._network.probes.send(network_id, list(tasks))] = tasks
            except (OverlayError, OSError) as error:
                _log.debug("cannot probe a network's tasks", network=network_id, reason=str(error))

        await asyncio.gather(*(probe(*target) for target in targets.items()))
        self._suspicion.record(peers, await self._answers_to(sent))
        self._avoid_suspects()

    async def _answers_to(self, sent: dict[Sent, dict[str, NetworkPeer]]) -> dict[Place, bool]:
        """Wait for TIMEOUT, and return the tasks that have answered (True) or missed (False) a probe."""
        time = asyncio.get_running_loop().time
        ends_at = time() + TIMEOUT
        slow_nodes: set[str] = set()
        if sent:
            # Kernels answer the probes and queue the answers. A busy worker looks late, and so finds nodes nearer.
            await asyncio.sleep(LAN_TIME)
            slow_nodes = nodes_without_answer(sent)
        await asyncio.sleep(ends_at - time())
        return self._network.probes.answers.collect(sent, time(), slow_nodes)

    def _needs_no_probe(self, peer: NetworkPeer) -> bool:
        """Whether the task is far, and this node would hear of its end from the managers.

        On a LAN, bytes cost nothing, and a probe also finds a task that has died as its daemon hung.
        """
        absent = self._absent_nodes()
        is_reported = absent is not None and peer.node_id not in absent and not peer.node_down
        return is_reported and self._network.probes.answers.is_far(peer.node_id)

    def _avoid_suspects(self) -> None:
        suspects = self._suspicion.suspects(self._peers(), alone=not self._has_session())
        self._readiness.suspect(suspects)
        before, self._avoided = self._avoided, {task_id for _, task_id in suspects}
        if new := self._avoided - before:
            _log.warning("tasks do not answer: avoiding them until they do", tasks=sorted(new))
        if over := before - self._avoided:
            _log.info("tasks are no longer avoided", tasks=sorted(over))


def _probed_address(peer: NetworkPeer) -> str:
    """Return the task's first address, or "" unless that is one of IPv4."""
    return peer.addresses[0].partition("/")[0] if peer.addresses and ":" not in peer.addresses[0] else ""
