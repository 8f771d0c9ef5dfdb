"""Probes the data path continuously, and reports lost traffic as node conditions.

Two kinds of probes together cover the path of a request:

    paths      full-size ICMP echoes to tasks of other nodes. On the ingress network they start in its namespace, like
               connections from published ports and the reverse proxy; on other networks, in a task of this node.
    balancers  TCP SYNs to a published port of this node, and ICMP echoes to a virtual address. One probe is sent for
               each task behind the balancer, so its round robin continues where it was.

Only kernels answer: programs see no probe, and the reverse proxy sees no request. A sample of constant size is probed
every INTERVAL (sampling.py). What loses a probe is a suspect, and gets bursts until it recovers (loss.py). Only IPv4 is
probed. Never changes where traffic goes: that is the job of overlay/liveness.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from random import Random
from typing import NamedTuple

import structlog

from flota.base import conditions
from flota.base.conditions import Code
from flota.overlay.addresses import task_namespace
from flota.overlay.data_path.loss import Burst, LossHistory
from flota.overlay.data_path.sampling import MAX_CANDIDATES, Sampler
from flota.overlay.data_path.syn import SynBatch
from flota.overlay.desired_state import DesiredState
from flota.overlay.diagnostics.echo import Echo, EchoBatch
from flota.overlay.errors import OverlayError
from flota.overlay.ingress.loader import Publisher
from flota.overlay.ingress.namespace import Ingress
from flota.overlay.kernel.threads import NamespaceThreads
from flota.overlay.vxlan.underlay import network_mtu
from flota.v1.dispatcher_pb2 import NetworkPeer
from flota.v1.network_options import is_in_lan
from flota.v1.types_pb2 import PortConfig

_log = structlog.get_logger("overlay")

# The tasks that the managers regard as ready, by network and task.
Ready = Mapping[str, Mapping[str, NetworkPeer]]

# Seconds between samples, between bursts to suspects, and for an answer.
INTERVAL, _BURST_INTERVAL, _TIMEOUT = 10.0, 4.0, 2.0
_BURST_SIZE = 5
_MAX_SUSPECTS = 8
# Limits of one sample: balancers, and probes to each of them.
_MAX_BALANCERS, _MAX_BACKENDS = 6, 16
# Differs from the marker of liveness probes, which tasks drop while they are not ready.
_MARKER = b"path"


class _Balancer(NamedTuple):
    """A service's published TCP port on the ingress network, or its virtual address (`port` is 0) on another one."""

    network_id: str
    service_id: str
    port: int = 0
    address: str = ""


@dataclass
class _SuspectPath:
    """The task whose probe was lost stands for its node until it is no longer ready."""

    peer: NetworkPeer
    history: LossHistory = field(default_factory=LossHistory)


class DataPathProber:
    """Owned by one Network; the worker runs it while the node is in a swarm."""

    def __init__(
        self,
        run_directory: Path,
        wanted: DesiredState,
        ingress: Ingress,
        publisher: Publisher,
        threads: NamespaceThreads,
        random: Random,
    ) -> None:
        self._run_directory = run_directory
        self._wanted = wanted
        self._model = wanted.model
        self._ingress = ingress
        self._publisher = publisher
        self._threads = threads
        self._sampler = Sampler(random)
        self._identifiers = count(random.randrange(1 << 16))
        self._ready: Ready = {}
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
                # Without a session the node does not learn which tasks have ended.
                if has_session():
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
        peers = [suspect.peer for suspect in self._paths.values()]
        balancers = list(self._balancers)
        if with_sample:
            ingress = sources.keys() & self._wanted.ingress().keys()
            networks = [*ingress, *self._sampler.networks(sources.keys() - ingress)]
            peers += self._sampler.tasks((self._ready.get(one, {}) for one in networks), self._is_new_path)
            balancers += self._sample_balancers(networks)
        probes = (
            self._probe_network(
                network_id,
                sources[network_id],
                [peer for peer in peers if peer.network_id == network_id],
                [balancer for balancer in balancers if balancer.network_id == network_id],
            )
            for network_id in {one.network_id for one in peers} | {one.network_id for one in balancers}
        )
        for result in await asyncio.gather(*probes, return_exceptions=True):
            if isinstance(result, OverlayError | OSError):
                _log.debug("cannot probe the data path", reason=str(result))
            elif result is not None:
                raise result

    # What to probe.

    def _sources(self) -> dict[str, str]:
        """The networks that can be probed, each with the local task that sends; "" for the ingress network."""
        sources = dict.fromkeys(self._wanted.ingress(), "")
        for task in self._wanted.tasks.values():
            for network_id in {one.network_id for one in task.networks} - sources.keys():
                peer, network = self._ready.get(network_id, {}).get(task.id), self._model.networks.get(network_id)
                if peer is not None and network is not None and self._answers(peer) and not is_in_lan(network.spec):
                    sources[network_id] = task.id
        return sources

    def _answers(self, peer: NetworkPeer) -> bool:
        """Whether a task must answer probes."""
        service = self._model.by_id(peer.network_id)[1].get(peer.service_id)
        return service is not None and service.answers_probes and bool(_ipv4(peer))

    def _is_new_path(self, peer: NetworkPeer) -> bool:
        node_id = peer.node_id
        return node_id != self._wanted.node_id and node_id not in self._paths and self._answers(peer)

    def _is_ready(self, network_id: str, task_id: str) -> bool:
        return task_id in self._ready.get(network_id, {})

    def _sample_balancers(self, networks: Iterable[str]) -> list[_Balancer]:
        found: list[_Balancer] = []
        for network_id in networks if not self._paths else ():
            for service in self._sampler.some(self._model.by_id(network_id)[1].values(), _MAX_BALANCERS):
                if self._model.networks[network_id].spec.ingress:
                    ports = {one.published_port for one in service.ports if _is_open_tcp_port(one)}
                    found += (_Balancer(network_id, service.service_id, port) for port in self._sampler.some(ports, 1))
                elif service.virtual_ip:
                    found.append(_Balancer(network_id, service.service_id, 0, service.virtual_ip.partition("/")[0]))
        new = [one for one in found if one not in self._balancers and self._backends(one)]
        return self._sampler.some(new, _MAX_BALANCERS)

    def _backends(self, balancer: _Balancer) -> int:
        """How many probes a balancer gets: one for each task behind it, and 0 if it cannot be probed."""
        network_id, service_id, port, address = balancer
        service = self._model.by_id(network_id)[1].get(service_id)
        if service is None or not service.answers_probes:
            return 0
        if port:
            addresses = self._publisher.backends(network_id, ("tcp", port))
        else:
            addresses = self._wanted.balances([network_id])[network_id][0].get(address, ())
        return min(_MAX_BACKENDS, sum(1 for one in addresses if ":" not in one))

    def _drop_outdated_suspects(self, sources: Mapping[str, str]) -> None:
        for node_id, suspect in list(self._paths.items()):
            network_id = suspect.peer.network_id
            if network_id not in sources:
                del self._paths[node_id]
            elif not self._is_ready(network_id, suspect.peer.task_id) or not self._answers(suspect.peer):
                # A reported loss outlasts an update of the service. An unconfirmed one may be due to that update.
                others = self._sampler.some(self._ready.get(network_id, {}).values(), MAX_CANDIDATES)
                other = next((one for one in others if one.node_id == node_id and self._answers(one)), None)
                if other is not None and suspect.history.is_lossy:
                    suspect.peer = other
                else:
                    del self._paths[node_id]
        # A lossy path makes balancers lose probes too, and it is the more precise finding.
        has_lossy_path = any(suspect.history.is_lossy for suspect in self._paths.values())
        self._balancers = {
            balancer: history
            for balancer, history in self._balancers.items()
            if balancer.network_id in sources and self._backends(balancer) and not has_lossy_path
        }

    # Sending.

    async def _probe_network(
        self, network_id: str, source: str, peers: list[NetworkPeer], balancers: list[_Balancer]
    ) -> None:
        """Probe tasks and balancers of one network, and record the results. Raises OverlayError, OSError."""
        ingress = None if source else await self._ingress.namespace()
        network = self._model.networks.get(network_id)
        if network is None or not (source or ingress):
            return
        echoes: list[Echo] = []
        ports: list[int] = []
        # The positions of each target's probes in `echoes` or `ports`.
        of_peers: list[range] = []
        of_balancers: list[range] = []
        for peer in peers:
            start, small = len(echoes), self._new_flow(_ipv4(peer))
            large = _BURST_SIZE if peer.node_id in self._paths else 1
            echoes += [*[small._replace(size=network_mtu(network, self._wanted.underlay))] * large, small]
            of_peers.append(range(start, len(echoes)))
        for balancer in balancers:
            number = self._backends(balancer)
            if balancer.port:
                of_balancers.append(range(len(ports), len(ports) + number))
                ports += [balancer.port] * number
            else:
                of_balancers.append(range(len(echoes), len(echoes) + number))
                echoes += (self._new_flow(balancer.address) for _ in range(number))
        namespace = ingress.namespace if ingress else task_namespace(self._run_directory, source)
        echoed, accepted = await asyncio.gather(
            self._send_echoes(namespace, echoes), self._send_syns(ingress.node_address if ingress else "", ports)
        )
        if source and not self._is_ready(network_id, source):
            return
        for peer, (*large_ones, small_one) in zip(peers, of_peers, strict=True):
            self._record_path(peer, Burst(len(large_ones), len(set(large_ones) - echoed), small_one in echoed))
        for balancer, positions in zip(balancers, of_balancers, strict=True):
            answered = accepted if balancer.port else echoed
            self._record_balancer(balancer, Burst(len(positions), len(set(positions) - answered)))

    def _new_flow(self, address: str) -> Echo:
        """A request that conntrack treats as a new connection. Only those pass the rules for NAT and return routes."""
        return Echo(address, identifier=next(self._identifiers) % 0xFFFF)

    async def _send_echoes(self, namespace: Path, echoes: list[Echo]) -> set[int]:
        if not echoes:
            return set()
        with closing(EchoBatch(_MARKER, echoes)) as batch:
            await self._threads.quickly_inside(namespace, batch.send)
            await asyncio.sleep(_TIMEOUT)
            return batch.answered()

    async def _send_syns(self, address: str, ports: list[int]) -> set[int]:
        if not ports:
            return set()
        with closing(SynBatch(address, ports)) as batch:
            try:
                await self._threads.inside(None, batch.send)
            except OSError as error:
                # This says nothing about clients' connections, so it does not count as a loss.
                _log.debug("cannot probe published ports", reason=str(error))
                return set(range(len(ports)))
            await asyncio.sleep(_TIMEOUT)
            return batch.answered()

    # Results.

    def _record_path(self, peer: NetworkPeer, burst: Burst) -> None:
        if not self._is_ready(peer.network_id, peer.task_id):
            return
        suspect = self._paths.get(peer.node_id)
        if suspect is None and burst.lost and len(self._paths) < _MAX_SUSPECTS:
            suspect = self._paths[peer.node_id] = _SuspectPath(peer)
        if suspect is not None and suspect.peer is peer:
            suspect.history.record(burst)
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
        balancers = {
            self._balancer_name(balancer): f"{history.share()} of the probes got no answer from a task"
            for balancer, history in self._balancers.items()
            if history.is_lossy and not self._paths
        }
        for code, causes in ((Code.PATH_LOSS, paths), (Code.BALANCER_LOSS, balancers)):
            conditions.retain(code, causes)
            for subject, cause in causes.items():
                conditions.report(code, subject, cause, after=0)

    def _path_cause(self, suspect: _SuspectPath) -> str:
        network = self._model.networks.get(suspect.peer.network_id)
        if network is None:
            return "the network was removed"
        where = f"on network {network.spec.annotations.name}"
        if suspect.history.loses_only_large_packets:
            size = network_mtu(network, self._wanted.underlay)
            return f"{where}, packets of {size} bytes are lost and small ones pass (MTU)"
        return f"{where}, {suspect.history.share()} of the probes are lost"

    def _balancer_name(self, balancer: _Balancer) -> str:
        service = self._model.by_id(balancer.network_id)[1].get(balancer.service_id)
        what = f"published port {balancer.port}" if balancer.port else f"virtual address {balancer.address}"
        return f"{what} of service {service.service_name if service is not None else balancer.service_id}"


def _ipv4(peer: NetworkPeer) -> str:
    """A task's IPv4 address; empty if it has none."""
    addresses = peer.addresses
    return addresses[0].partition("/")[0] if addresses and ":" not in addresses[0] else ""


def _is_open_tcp_port(port: PortConfig) -> bool:
    """Whether it is a TCP port of the routing mesh that all addresses of a node lead to."""
    in_mesh = port.publish_mode == PortConfig.PUBLISH_MODE_INGRESS and port.protocol == PortConfig.PROTOCOL_TCP
    return in_mesh and not port.host_address and not port.interface
