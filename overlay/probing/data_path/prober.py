"""Probes the data path continuously, and reports lost traffic as node conditions.

Two kinds of probes together cover the path of a request, for both IP versions:

    paths      Full-size ICMP echoes to tasks of other nodes. On the ingress network they start in its namespace, like
               connections from published ports and the reverse proxy; on other networks, in a task of this node.
               Small echoes find a loss of a few percent, and TCP probes (IPv4) find faulty checksum offload.
    balancers  TCP SYNs to a published port or the reverse proxy of this node, and ICMP echoes to a virtual address. One
               probe is sent per backend task, so the balancer's round robin ends up in the same position.
               Only the first has the full size, because the paths' probes cover the way to the other nodes.

Only kernels answer: programs see no probe, and the reverse proxy sees no request. A sample of constant size is probed
every INTERVAL (sampling.py). A path or balancer that loses a probe becomes a suspect, and gets bursts of probes until
it recovers (loss.py). This module never reroutes traffic; probing/liveness does.

The line to a far node may be metered. A far path therefore has the full size only in some samples, and gets no extra
small echoes: the liveness probes take the same path every second, and one that is lost makes the path suspect.
"""

import asyncio
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Set
from dataclasses import dataclass, field
from itertools import count, islice
from pathlib import Path
from random import Random
from typing import NamedTuple

import structlog

from flota.base import conditions
from flota.base.conditions import Code
from flota.overlay.addresses import UPLINK_PREFIX, task_namespace, version_of
from flota.overlay.desired.node_state import DesiredState
from flota.overlay.desired.underlay import network_mtu, unfragmented_mtu, versions
from flota.overlay.errors import OverlayError
from flota.overlay.ingress.loader import Publisher
from flota.overlay.kernel.namespaces import has_global_ipv6_address
from flota.overlay.kernel.threads import NamespaceThreads
from flota.overlay.probing.data_path.loss import TRAIN_SIZE, Burst, LossHistory, PathHistory, PathResult
from flota.overlay.probing.data_path.pacing import Pacer
from flota.overlay.probing.data_path.sampling import MIN_PATHS, Paths, Sampler
from flota.overlay.probing.data_path.sending import SMALL_PROBE, Round
from flota.overlay.probing.data_path.syn import Syn
from flota.overlay.probing.echo import Echo
from flota.overlay.probing.liveness.answers import Answers
from flota.overlay.reconciliation.ingress_namespace import Ingress
from flota.specs.networks.network_options import is_in_lan
from flota.specs.networks.port_ranges import port_ranges
from flota.v1.dispatcher_pb2 import NetworkPeer, NetworkService
from flota.v1.objects_pb2 import Network
from flota.v1.types_pb2 import PortConfig

_log = structlog.get_logger("overlay")

# The tasks that the managers regard as ready, by network and task.
type Ready = Mapping[str, Mapping[str, NetworkPeer]]

# A new sample is probed every INTERVAL seconds. Suspects get a burst of probes every _BURST_INTERVAL seconds.
INTERVAL, _BURST_INTERVAL = 10.0, 4.0
_BURST_SIZE = 5
# Up to _MAX_SUSPECTS paths, and as many balancers, can be suspect at once. The first _MAX_TRAINS suspect paths also get
# trains of small echoes.
_MAX_SUSPECTS, _MAX_TRAINS = 8, 2
# A sample of near paths has about this many echoes, so that it is likely to notice a loss of a few percent.
_MIN_ECHOES = 28
# The maximum number of TCP probes per network in one sample.
_MAX_CONNECTIONS = 16
# A sample covers up to _MAX_BALANCERS service load balancers, with up to _MAX_BACKENDS probes each.
_MAX_BALANCERS, _MAX_BACKENDS = 6, 16
# The approximate size of a full-size probe, in bytes.
_LARGE_PROBE = 1500


class _Balancer(NamedTuple):
    """A load balancer to probe: a TCP port on the ingress network, or a VIP (`port` is 0) on any other network.

    `service_id` is empty for a port of the reverse proxy.
    """

    network_id: str
    service_id: str
    version: int
    port: int = 0
    address: str = ""


class _Target(NamedTuple):
    """A task, and the IP version by which it is probed."""

    peer: NetworkPeer
    version: int

    @property
    def path(self) -> tuple[str, str, int]:
        """What the targets on the same path have in common."""
        return self.peer.network_id, self.peer.node_id, self.version


@dataclass
class _SuspectPath:
    """A suspect path to a node. It is probed through the task that lost a probe, for as long as that task is ready."""

    target: _Target
    history: PathHistory = field(default_factory=PathHistory)


class DataPathProber:
    """Probes the data path. Owned by one Network; the worker runs it while the node is in a swarm."""

    def __init__(
        self,
        run_directory: Path,
        wanted: DesiredState,
        ingress: Ingress,
        publisher: Publisher,
        threads: NamespaceThreads,
        random: Random,
        liveness: Answers,
    ) -> None:
        """`liveness` has the results of the liveness probes, which include the distance to each node."""
        self._liveness = liveness
        self._run_directory = run_directory
        self._wanted = wanted
        self._model = wanted.model
        self._ingress = ingress
        self._publisher = publisher
        self._threads = threads
        self._sampler = Sampler(random)
        self._identifiers = count(random.randrange(1 << 16))
        self._ready: Ready = {}
        self._has_ipv6_clients = False
        # Suspects: paths by the id of the other node, and balancers.
        self._paths: dict[str, _SuspectPath] = {}
        self._balancers: dict[_Balancer, LossHistory] = {}

    async def run(self, ready: Ready, has_session: Callable[[], bool]) -> None:
        """Probe until cancelled. `ready` is a live view."""
        self._ready = ready
        loop = asyncio.get_running_loop()
        next_sample = loop.time()
        try:
            while True:
                began = loop.time()
                is_due = began >= next_sample
                if is_due:
                    next_sample = began + INTERVAL
                unanswered = self._liveness.take_far_losses()
                # Probe only while connected to a manager. Otherwise the node does not learn which tasks have stopped.
                if has_session():
                    self._suspect_paths_to(unanswered)
                    await self._probe(with_sample=is_due)
                    self._report()
                has_suspects = self._paths or self._balancers
                await asyncio.sleep((began + _BURST_INTERVAL if has_suspects else next_sample) - loop.time())
        finally:
            self._paths.clear()
            self._balancers.clear()
            self._report()

    async def _probe(self, *, with_sample: bool) -> None:
        """Probe the suspects, and a new sample if one is due."""
        sources = self._sources()
        self._drop_outdated_suspects(sources)
        targets = [suspect.target for suspect in self._paths.values()]
        balancers = list(self._balancers)
        reduced: Set[Hashable] = set()
        if with_sample:
            self._has_ipv6_clients = await self._threads.inside(None, lambda: has_global_ipv6_address(UPLINK_PREFIX))
            ingress = sources.keys() & self._wanted.ingress().keys()
            networks = [*ingress, *self._sampler.networks(sources.keys() - ingress)]
            new_targets = list(self._sample_paths(sources, networks))
            new_balancers = self._sample_balancers(networks)
            # Balancers are probed only in their network's turn, which must not always fall on a reduced sample.
            in_turn = [target for target in new_targets if target.peer.network_id in networks]
            reduced = self._without_full_size(in_turn, new_balancers)
            targets += new_targets
            balancers += new_balancers
        large = len(targets) + len(balancers) + (_BURST_SIZE - 1) * len(self._paths)
        small = TRAIN_SIZE * min(len(self._paths), _MAX_TRAINS)
        pacer = Pacer(_LARGE_PROBE * large + SMALL_PROBE * small)
        probes = (
            self._probe_network(
                network_id,
                sources[network_id],
                [target for target in targets if target.peer.network_id == network_id],
                [balancer for balancer in balancers if balancer.network_id == network_id],
                padding=max(0, _MIN_ECHOES // max(1, len(targets)) - 1),
                reduced=reduced,
                pacer=pacer,
            )
            for network_id in {one.peer.network_id for one in targets} | {one.network_id for one in balancers}
        )
        for result in await asyncio.gather(*probes, return_exceptions=True):
            if isinstance(result, OverlayError | OSError):
                _log.debug("cannot probe the data path", reason=str(result))
            elif result is not None:
                raise result

    # Choosing targets.

    def _sources(self) -> dict[str, str]:
        """Map each network that can be probed to the local task that sends the probes ("" for the ingress network)."""
        sources = dict.fromkeys(self._wanted.ingress(), "")
        for task in self._wanted.tasks.values():
            for network_id in {one.network_id for one in task.networks} - sources.keys():
                peer, network = self._ready.get(network_id, {}).get(task.id), self._model.networks.get(network_id)
                if peer is not None and network is not None and self._answers(peer) and not is_in_lan(network.spec):
                    sources[network_id] = task.id
        return sources

    def _answers(self, peer: NetworkPeer) -> bool:
        """Whether a task is ready and must answer probes."""
        service = self._model.by_id(peer.network_id)[1].get(peer.service_id)
        return service is not None and service.answers_probes and self._is_ready(peer.network_id, peer.task_id)

    def _is_ready(self, network_id: str, task_id: str) -> bool:
        return task_id in self._ready.get(network_id, {})

    def _versions(self, network_id: str) -> tuple[int, ...]:
        """Return the IP versions to probe. The ingress network always has IPv6, but not every node has IPv6 clients."""
        network = self._model.networks.get(network_id)
        if network is None:
            return ()
        return (4,) if network.spec.ingress and not self._has_ipv6_clients else versions(network, self._wanted.underlay)

    def _remote_tasks(self, network_id: str) -> dict[str, NetworkPeer]:
        """For each other node on a network, a task that must answer probes."""
        services = {one.service_id for one in self._model.services(network_id) if one.answers_probes}
        peers = self._ready.get(network_id, {}).values()
        # A task that has started takes precedence, because only that one gets TCP probes.
        found = self._sampler.by_node([peer for peer in peers if peer.starting], services)
        found |= self._sampler.by_node([peer for peer in peers if not peer.starting], services)
        found.pop(self._wanted.node_id, None)
        return found

    def _sample_paths(self, sources: Mapping[str, str], networks: list[str]) -> Iterator[_Target]:
        def paths() -> Paths:
            return {network_id: self._remote_tasks(network_id) for network_id in sources}

        in_use = {network_id: self._versions(network_id) for network_id in sources}
        for number, peer in enumerate(self._sampler.tasks(paths, networks)):
            # Both IP versions share the tunnel between two nodes. An IPv6-only fault is therefore local to one node,
            # which detects it with any sample.
            wanted = in_use.get(peer.network_id, ())[: 2 if number < MIN_PATHS else 1]
            if peer.node_id not in self._paths and self._answers(peer):
                yield from (_Target(peer, version) for version in wanted if _address(peer, version))

    def _sample_balancers(self, networks: Iterable[str]) -> list[_Balancer]:
        of_services: list[_Balancer] = []
        of_proxy: list[_Balancer] = []
        for network_id in networks if not self._has_failing_path() else ():
            in_use = self._versions(network_id)
            for service in self._sampler.some(self._model.by_id(network_id)[1].values(), _MAX_BALANCERS):
                of_services += (one for one in self._balancers_of(service) if one.version in in_use)
            of_proxy += (_Balancer(network_id, "", one, port) for one in in_use for port in self._wanted.inner_ports)

        def new(balancers: list[_Balancer]) -> list[_Balancer]:
            return [one for one in balancers if one not in self._balancers and self._backends(one)]

        return self._sampler.some(new(of_services), _MAX_BALANCERS) + new(of_proxy)

    def _without_full_size(self, targets: list[_Target], balancers: list[_Balancer]) -> set[Hashable]:
        """Return the paths and balancers of a sample that get only small probes."""
        far = [target for target in targets if self._liveness.is_far(target.peer.node_id)]
        paths = self._sampler.without_full_size(target.path for target in far)
        # A balancer follows the paths of its network, so that it is not blamed for their MTU. The probes of the reverse
        # proxy do not leave this node.
        networks = {target.peer.network_id for target in far if target.path in paths}
        return paths.union(one for one in balancers if one.service_id and one.network_id in networks)

    def _suspect_paths_to(self, peers: Iterable[NetworkPeer]) -> None:
        """Suspect the paths to tasks that have lost a liveness probe."""
        for peer in filter(self._answers, peers):
            if len(self._paths) < _MAX_SUSPECTS:
                self._paths.setdefault(peer.node_id, _SuspectPath(_Target(peer, 4)))

    def _has_failing_path(self) -> bool:
        return any(suspect.history.affects_balancers for suspect in self._paths.values())

    def _balancers_of(self, service: NetworkService) -> Iterator[_Balancer]:
        """A service's virtual addresses, or one of its published ports."""
        ids = service.network_id, service.service_id
        if self._model.networks[service.network_id].spec.ingress:
            numbers = (ports.published for ports in port_ranges(service) if _is_open_tcp_port(ports.first))
            for port in self._sampler.some(set[int]().union(*numbers), 1):
                yield from (_Balancer(*ids, version, port) for version in (4, 6))
        else:
            for address in filter(None, (service.virtual_ip, service.virtual_ipv6)):
                yield _Balancer(*ids, version_of(address), address=address.partition("/")[0])

    def _backends(self, balancer: _Balancer) -> int:
        """Return the number of probes for a balancer: one per backend task, or 0 if it cannot be probed."""
        network_id, service_id, version, port, address = balancer
        if not service_id:
            return int(port in self._wanted.inner_ports and self._publisher.is_inner(network_id, ("tcp", port)))
        service = self._model.by_id(network_id)[1].get(service_id)
        if service is None or not service.answers_probes or service.holds_connections:
            return 0
        if port:
            addresses = self._publisher.backends(network_id, ("tcp", port))
        else:
            addresses = self._wanted.balances([network_id])[network_id][0].get(address, ())
        return min(_MAX_BACKENDS, sum(1 for one in addresses if version_of(one) == version))

    def _drop_outdated_suspects(self, sources: Mapping[str, str]) -> None:
        for node_id, suspect in list(self._paths.items()):
            peer, version = suspect.target
            if peer.network_id not in sources or version not in self._versions(peer.network_id):
                del self._paths[node_id]
            elif not self._answers(peer):
                # Keep a confirmed loss across a service update. Drop an unconfirmed loss, which the update may have
                # caused.
                other = self._remote_tasks(peer.network_id).get(node_id) if suspect.history.is_lossy else None
                if other is not None and _address(other, version):
                    suspect.target = _Target(other, version)
                else:
                    del self._paths[node_id]
        # Prefer reporting a lossy path: it also makes balancers lose probes, and is the more precise finding.
        has_lossy_path = any(suspect.history.is_lossy for suspect in self._paths.values())
        self._balancers = {
            balancer: history
            for balancer, history in self._balancers.items()
            if balancer.network_id in sources and self._backends(balancer) and not has_lossy_path
        }

    # Sending.

    def _probe_sizes(self, network: Network) -> dict[int, int]:
        """Return the probe size by IP version. IPv4 probes avoid fragmentation, which would cause an ICMP error."""
        return {4: unfragmented_mtu(network, self._wanted.underlay), 6: network_mtu(network, self._wanted.underlay)}

    async def _probe_network(
        self,
        network_id: str,
        source: str,
        targets: list[_Target],
        balancers: list[_Balancer],
        padding: int,
        reduced: Set[Hashable],
        pacer: Pacer,
    ) -> None:
        """Probe tasks and balancers of one network, and record the results. Raises OverlayError, OSError.

        `padding` is the number of small echoes for each near task that is not suspect. `reduced` has the paths and
        balancers whose full-size probe is replaced by a small one.
        """
        ingress = None if source else await self._ingress.namespace()
        network = self._model.networks.get(network_id)
        if network is None or not (source or ingress):
            return
        # A balancer's probes may go to any task of the network.
        peers = self._ready.get(network_id, {}).values() if balancers else [target.peer for target in targets]
        probes = Round(pacer, max(map(self._liveness.round_trip, {peer.node_id for peer in peers}), default=0.0))
        sizes = self._probe_sizes(network)
        trains = dict.fromkeys(self._paths, 1) | dict.fromkeys(islice(self._paths, _MAX_TRAINS), TRAIN_SIZE)
        for number, target in enumerate(targets):
            peer, version = target
            echo, is_suspect = self._new_flow(_address(peer, version)), peer.node_id in self._paths
            # A path that loses a small echo would lose a large one too, so its replacement counts as large.
            size = 0 if target.path in reduced else sizes[version]
            probes.echoes.add((number, "large"), [echo._replace(size=size)] * (_BURST_SIZE if is_suspect else 1))
            extra = 0 if self._liveness.is_far(peer.node_id) else padding
            probes.echoes.add((number, "small"), [echo] * trains.get(peer.node_id, extra))
            by_tcp = version == 4 and len(probes.connections.all) < _MAX_CONNECTIONS and self._admits_tcp(peer, source)
            probes.connections.add(number, [echo.address] * by_tcp)
        for balancer in balancers:
            first_size = 0 if balancer in reduced else sizes[balancer.version]
            each_size = [0 if number else first_size for number in range(self._backends(balancer))]
            if balancer.port:
                probes.syns[balancer.version].add(balancer, [Syn(balancer.port, size) for size in each_size])
            else:
                probes.echoes.add(balancer, [self._new_flow(balancer.address, size) for size in each_size])
        namespace = ingress.namespace if ingress else task_namespace(self._run_directory, source)
        await probes.send(self._threads, namespace, ingress.node_addresses if ingress else {})
        if source and not self._is_ready(network_id, source):
            return
        for number, target in enumerate(targets):
            large, small = (probes.echoes.result((number, size)) for size in ("large", "small"))
            large = large._replace(small_passes=small.lost < small.sent if small.sent else None)
            self._record_path(target, PathResult(large, small, probes.connections.result(number)))
        for balancer in balancers:
            sent = probes.syns[balancer.version] if balancer.port else probes.echoes
            self._record_balancer(balancer, sent.result(balancer))
        # Clear conditions carried over from the previous worker, because a restart often repairs a balancer.
        for balancer in balancers if not self._balancers else ():
            conditions.clear(Code.BALANCER_LOSS, self._balancer_name(balancer))

    def _admits_tcp(self, peer: NetworkPeer, source: str) -> bool:
        """Whether `peer` answers TCP probes.

        `allow_from` would drop a probe from a task and count it as a denial. A task that waits for its ports may drop
        SYNs to closed ports, so that its clients retry.
        """
        service = self._model.by_id(peer.network_id)[1].get(peer.service_id)
        # A suspect path keeps the peer as it was when it lost a probe.
        is_starting = self._ready.get(peer.network_id, {}).get(peer.task_id, peer).starting
        return service is not None and not is_starting and not (source and service.allow_from)

    def _new_flow(self, address: str, size: int = 0) -> Echo:
        """Return an echo that is a new connection to conntrack, so that it passes the NAT and return route rules."""
        return Echo(address, size, identifier=next(self._identifiers) % 0xFFFF)

    # Results.

    def _record_path(self, target: _Target, result: PathResult) -> None:
        peer = target.peer
        if not self._is_ready(peer.network_id, peer.task_id):
            return
        suspect = self._paths.get(peer.node_id)
        if suspect is None and result.has_loss and len(self._paths) < _MAX_SUSPECTS:
            suspect = self._paths[peer.node_id] = _SuspectPath(target)
        if suspect is not None and suspect.target is target:
            suspect.history.record(result)
            if suspect.history.has_recovered:
                del self._paths[peer.node_id]

    def _record_balancer(self, balancer: _Balancer, burst: Burst) -> None:
        if burst.lost and len(self._balancers) < _MAX_SUSPECTS:
            self._balancers.setdefault(balancer, LossHistory())
        if (history := self._balancers.get(balancer)) is not None:
            history.record(burst)
            if history.has_recovered:
                del self._balancers[balancer]

    def _report(self) -> None:
        paths = {node_id: self._path_cause(one) for node_id, one in self._paths.items() if one.history.is_lossy}
        # Report a port that fails for both IP versions as one condition, with the IPv4 cause.
        balancers = {
            self._balancer_name(balancer): f"{history.lost_probes(balancer.version)} got no answer"
            for balancer, history in sorted(self._balancers.items(), key=lambda one: -one[0].version)
            if history.is_lossy and not self._has_failing_path()
        }
        for code, causes in ((Code.PATH_LOSS, paths), (Code.BALANCER_LOSS, balancers)):
            conditions.retain(code, causes)
            for subject, cause in causes.items():
                degraded = code == Code.PATH_LOSS and not self._paths[subject].history.is_broken
                conditions.report(code, subject, cause, after=0, degraded=degraded)

    def _path_cause(self, suspect: _SuspectPath) -> str:
        network = self._model.networks.get(suspect.target.peer.network_id)
        if network is None:
            return "the network was removed"
        version = suspect.target.version
        loss = suspect.history.describe(version, self._probe_sizes(network)[version])
        return f"on network {network.spec.annotations.name}, {loss}"

    def _balancer_name(self, balancer: _Balancer) -> str:
        if not balancer.service_id:
            return f"port {balancer.port} {conditions.OF_REVERSE_PROXY}"
        service = self._model.by_id(balancer.network_id)[1].get(balancer.service_id)
        what = f"published port {balancer.port}" if balancer.port else f"virtual address {balancer.address}"
        return f"{what}{conditions.OF_SERVICE}{service.service_name if service is not None else balancer.service_id}"


def _address(peer: NetworkPeer, version: int) -> str:
    """A task's address of an IP version; empty if it has none."""
    return next((one.partition("/")[0] for one in peer.addresses if version_of(one) == version), "")


def _is_open_tcp_port(port: PortConfig) -> bool:
    """Whether the port is a TCP port of the routing mesh that is published on all of a node's addresses."""
    in_mesh = port.publish_mode == PortConfig.PUBLISH_MODE_INGRESS and port.protocol == PortConfig.PROTOCOL_TCP
    return in_mesh and not port.host_address and not port.interface
