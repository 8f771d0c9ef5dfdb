"""Network diagnostics of this node: paths to other nodes, tunnels, remote tasks, DNS names, published ports.

The leader requests the report, and `network doctor` evaluates it (admin/doctor/network.py). Blocking calls run on
threads.
"""

import asyncio
import functools
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Set
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from flota.base.files import path_checks
from flota.base.processes import blocking_programs
from flota.base.wall_time import wall_time
from flota.overlay.addresses import task_namespace, version_of
from flota.overlay.desired.assignments import Model
from flota.overlay.desired.tunnel_keys import PORTS
from flota.overlay.errors import OverlayError
from flota.overlay.firewall.rules import WAN_PREFIX
from flota.overlay.kernel.node_ranges import read_ranges
from flota.overlay.kernel.own_addresses import source_toward
from flota.overlay.probing import packets as probes
from flota.overlay.probing.diagnostics.namespace_probe import look_up
from flota.overlay.probing.diagnostics.probe_networks import Overlay, inside, on_trial_networks, try_path
from flota.overlay.probing.liveness.readiness import Place
from flota.rpc.errors import Unsupported
from flota.specs.networks.node_reach import WayTo, as_advertised
from flota.v1.checks_pb2 import (
    CheckedName,
    CheckedNode,
    CheckedPath,
    CheckedPort,
    CheckedTrial,
    CheckedTunnel,
    CheckedWay,
    CheckNetworksRequest,
    CheckNodeRequest,
    CheckNodeResponse,
    HoldTrialRequest,
    HoldTrialResponse,
    ListRefusalsRequest,
    ListRefusalsResponse,
    NetworkReport,
    ProbeTasksRequest,
    ProbeTasksResponse,
)
from flota.v1.checks_pb2_grpc import NetworkChecksServicer
from flota.v1.objects_pb2 import Task

# The maximum number of service names to look up, and of concurrent probes.
_MAX_NAMES = 20
_THREADS = 32
_LIMIT = 20.0
# Seconds after which a node leaves the trial networks, even if the leader has not closed the call.
_TRIAL_LIMIT = 90.0
_EXTRA_ATTEMPTS = 2
# A handshake younger than this many seconds may have completed too late for the last probe.
_RECENT_HANDSHAKE = 3.0


@dataclass(frozen=True)
class View:
    """A snapshot of the node's Network. `tasks` are the attached tasks, and `port` is the VXLAN port."""

    run_directory: Path
    node_id: str
    port: int
    model: Model
    tasks: tuple[Task, ...]
    way_to: WayTo = as_advertised
    # Dual-stack networks that have only IPv4 on this node.
    ipv4_only: Set[str] = frozenset()


class NetworkChecks(NetworkChecksServicer):
    """This node's NetworkChecks gRPC service. `avoided` says whether the node avoids a task as unresponsive."""

    def __init__(
        self,
        overlay: Overlay,
        view: Callable[[], View],
        avoided: Callable[[Place], bool],
        describe: Callable[[], Awaitable[None]],
        refusals: Callable[[str], Awaitable[ListRefusalsResponse]],
        any_answers: Callable[[Iterable[str]], Awaitable[bool]],
    ) -> None:
        """`describe` sends the node's current addresses and routes to the managers. Fixing a problem may need them."""
        self._describe = describe
        self._refusals = refusals
        self._any_answers = any_answers
        self._overlay = overlay
        self._on_trial = asyncio.Lock()
        self._view = view
        self._avoided = avoided

    async def CheckNetworks(self, request: CheckNetworksRequest, context: Any) -> AsyncIterator[NetworkReport]:
        """Run the diagnostics and yield this node's report."""
        await self._describe()
        yield await Checkup(self._view(), self._avoided).report(request)

    async def ListRefusals(self, request: ListRefusalsRequest, context: Any) -> ListRefusalsResponse:
        """Return the connections that network policies refused for the service's tasks on this node."""
        return await self._refusals(request.service_id)

    async def ProbeTasks(self, request: ProbeTasksRequest, context: Any) -> ProbeTasksResponse:
        """Return whether any of the tasks answers an echo request."""
        return ProbeTasksResponse(answered=await self._any_answers(request.task_ids))

    async def CheckNode(self, request: CheckNodeRequest, context: Any) -> CheckNodeResponse:
        """Raises Unsupported."""
        raise Unsupported("only the leader checks a node")

    async def HoldTrial(self, request: HoldTrialRequest, context: Any) -> AsyncIterator[HoldTrialResponse]:
        """Join the trial networks until the leader closes the call."""
        view = self._view()
        async with self._on_trial, on_trial_networks(self._overlay, request, view.node_id, view.run_directory) as held:
            yield HoldTrialResponse(networks=held)
            await asyncio.sleep(_TRIAL_LIMIT)


class Checkup:
    """One run of the diagnostics."""

    def __init__(self, view: View, avoided: Callable[[Place], bool] = lambda place: False) -> None:
        self._view = view
        self._avoided = avoided
        self._distance = 0.0

    async def report(self, request: CheckNetworksRequest) -> NetworkReport:
        """Run all checks against the other nodes."""
        nodes: Iterable[CheckedNode] = request.nodes
        self._distance = distance = request.round_trip_seconds
        loop = asyncio.get_running_loop()
        with ThreadPoolExecutor(_THREADS, thread_name_prefix="checkup") as pool:
            on_thread = functools.partial(loop.run_in_executor, pool)
            nodes = [CheckedNode(id=one.id, address=self._view.way_to(one.id, one.address)) for one in nodes]
            ways = [on_thread(probe_path, node, (self._view.port, *PORTS), distance) for node in nodes]
            in_tasks = [on_thread(self._check_task, task, paths) for task, paths in self._checked_tasks()]
            trials = [on_thread(self._try_path, trial) for trial in request.trials]
            addresses = {node.id: node.address for node in request.nodes} | {self._view.node_id: "127.0.0.1"}
            ports = [on_thread(try_port, port, addresses[port.node_id], distance) for port in request.ports]
            report = NetworkReport(node_id=self._view.node_id, ways=await asyncio.gather(*ways))
            for name, paths in await asyncio.gather(*in_tasks):
                report.names.append(name)
                report.paths.extend(paths)
            report.trials.extend(await asyncio.gather(*trials))
            report.ports.extend(await asyncio.gather(*ports))
            # Read the tunnels after the trials, which have triggered their handshakes.
            report.tunnels.extend(tunnels_of(await on_thread(read_tunnels, self._view.run_directory), wall_time()))
            report.address_ranges.extend(await on_thread(read_ranges))
        report.ipv4_only_network_ids.extend(sorted(self._view.ipv4_only))
        report.now.GetCurrentTime()
        return report

    def _try_path(self, asked: CheckedTrial) -> CheckedTrial:
        """Probe a trial path. Retries while WireGuard handshakes arrive, because simultaneous handshakes can fail."""
        directory = self._view.run_directory
        found = try_path(asked, directory, self._distance)
        for _ in range(_EXTRA_ATTEMPTS if asked.encrypted else 0):
            if found.passes or found.error or not is_shaking_hands(read_tunnels(directory), wall_time()):
                break
            found = try_path(asked, directory, self._distance)
        return found

    def _checked_tasks(self) -> list[tuple[Task, list[CheckedPath]]]:
        """Choose local tasks that cover every service and network, each with the remote tasks that it should probe."""
        seen: set[str] = set()
        networks: set[str] = set()
        chosen: list[tuple[Task, list[CheckedPath]]] = []
        # Prefer ready tasks, because other nodes may not know a task that is starting or stopping.
        for task in sorted(self._view.tasks, key=self._is_ready, reverse=True):
            new = {one.network_id for one in task.networks} - networks
            is_trial = task.id in new
            if task.networks and not is_trial and (new or task.service_id not in seen) and len(chosen) < _MAX_NAMES:
                seen.add(task.service_id)
                networks |= new
                chosen.append((task, [path for network_id in sorted(new) for path in self._remote_paths(network_id)]))
        return chosen

    def _is_ready(self, task: Task) -> bool:
        peers = (self._view.model.by_id(one.network_id)[0].get(task.id) for one in task.networks)
        return any(peer is not None and peer.ready for peer in peers)

    def _remote_paths(self, network_id: str) -> list[CheckedPath]:
        """Return paths to one ready task per remote node and IP version on a network."""
        found: dict[tuple[str, int], CheckedPath] = {}
        if network_id in self._view.model.local:
            return []
        for peer in self._view.model.peers(network_id):
            # Probe avoided tasks too, because the diagnostics must find the broken path to them.
            if not (peer.ready or self._avoided((network_id, peer.task_id))) or peer.node_id == self._view.node_id:
                continue
            for address in (one.partition("/")[0] for one in peer.addresses):
                if version_of(address) == 4 or network_id not in self._view.ipv4_only:
                    path = CheckedPath(network_id=network_id, node_id=peer.node_id, address=address)
                    found.setdefault((peer.node_id, version_of(address)), path)
        return list(found.values())

    def _check_task(self, task: Task, paths: list[CheckedPath]) -> tuple[CheckedName, list[CheckedPath]]:
        """Look up the name of a task's service, and probe the paths, from the task's namespace."""
        found = CheckedName(task_id=task.id)
        try:
            with inside(task_namespace(self._view.run_directory, task.id)):
                addresses, found.error = look_up(f"tasks.{task.service_annotations.name}")
                found.addresses.extend(addresses)
                for path in paths:
                    path.round_trip_seconds = probes.round_trip(path.address, distance=self._distance) or 0.0
                    path.task_id = task.id
        except (OverlayError, OSError) as error:
            return CheckedName(task_id=task.id, error=str(error)), []
        return found, paths


def probe_path(node: CheckedNode, ports: Iterable[int], distance: float = 0.0) -> CheckedWay:
    """Probe the path to a node and the given UDP ports on that node. Blocking."""
    way = CheckedWay(node_id=node.id, address=node.address)
    try:
        way.source = source_toward(node.address)
        took = probes.round_trip(node.address, distance=distance)
        if took is not None:
            way.round_trip_seconds = took
            way.mtu = probes.interface_mtu(node.address)
            # The measured round trip replaces the expected one, which is that of the farthest node.
            whole = probes.round_trip(node.address, way.mtu, took)
            # A busy node must not look far.
            way.round_trip_seconds = min(took, whole or took)
            way.passes = way.mtu if whole else probes.largest(node.address, way.mtu, took)
            way.rejected_ports.extend(probes.rejected(node.address, ports, took))
    except OSError as error:
        way.error = str(error)
    return way


def try_port(asked: CheckedPort, address: str, distance: float = 0.0) -> CheckedPort:
    """Try a published port at another node's address. Blocking."""
    answers = {True: CheckedPort.ANSWER_ACCEPTED, False: CheckedPort.ANSWER_REFUSED, None: CheckedPort.ANSWER_NONE}
    answer = answers[probes.accepts(address, asked.port, distance)]
    return CheckedPort(node_id=asked.node_id, port=asked.port, service=asked.service, answer=answer)


def read_tunnels(run_directory: Path) -> str:
    """Return the output of `wg show all dump` in the node's tunnel namespace, or "" without tunnels. Blocking."""
    netns = run_directory / "tunnels" / "netns"
    if not path_checks.exists(netns):
        return ""
    try:
        return blocking_programs.run(["nsenter", f"--net={netns}", "wg", "show", "all", "dump"], timeout=_LIMIT).output
    except OSError:
        return ""


def _peers_in(dump: str) -> Iterator[list[str]]:
    rows = (line.split("\t") for line in dump.splitlines())
    return (words for words in rows if len(words) == 9 and words[3] != "(none)" and not words[0].startswith(WAN_PREFIX))


def is_shaking_hands(dump: str, now: float) -> bool:
    """Whether some peer has sent data but has no WireGuard session yet, or only a very recent one."""
    return any(
        int(words[6]) and (not int(words[5]) or now - int(words[5]) < _RECENT_HANDSHAKE) for words in _peers_in(dump)
    )


def tunnels_of(dump: str, now: float) -> list[CheckedTunnel]:
    """Parse the tunnels from `wg show all dump`, merging peers with the same address. `now` is in epoch seconds."""
    newest: dict[str, int] = {}
    ports: dict[str, set[int]] = {}
    for words in _peers_in(dump):
        host, _, port = words[3].rpartition(":")
        address = host.strip("[]")
        newest[address] = max(newest.get(address, 0), int(words[5]))
        ports.setdefault(address, set()).add(int(port))
    return [
        CheckedTunnel(address=address, ports=sorted(ports[address]), handshake_age_seconds=now - last if last else -1.0)
        for address, last in sorted(newest.items())
    ]
