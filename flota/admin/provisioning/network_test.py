"""The last step of `flota node add`: nodes probe each other and their ports, as for `flota network doctor`.

A closed port fails the command, which prints the firewall rules to open it. A test that could not run fails it too.
"""

import asyncio
import itertools
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from flota.admin.doctor.network import Names, unchecked_nodes
from flota.admin.doctor.network_checks import between_nodes
from flota.admin.doctor.node_tunnels import cut_off
from flota.admin.doctor.result import CheckResult, failure
from flota.admin.provisioning import firewall_rules
from flota.admin.provisioning.addresses import own_addresses
from flota.admin.provisioning.facts import Facts, host_and_port
from flota.admin.provisioning.firewall_rules import Host, Opening
from flota.admin.provisioning.ssh import Machine, MachineFailed, connected
from flota.admin.provisioning.ssh_destinations import DESTINATION_LABEL
from flota.client.errors import InvalidInput
from flota.client.reconnect import until_answered
from flota.client.session import Session
from flota.specs.networks.node_addresses import node_address
from flota.specs.networks.node_ports import ENCRYPTED_PORTS, IMAGE_PORT, MANAGER_PORT, VOLUME_PORTS, VXLAN_PORT
from flota.specs.networks.node_reach import (
    data_path_of,
    is_hidden,
    is_inside,
    is_private,
    is_translated,
    is_tunnel_address,
)
from flota.specs.networks.own_ports import TUNNELS, ports_between
from flota.specs.nodes.node_names import node_name
from flota.terminal.output.screen import echo
from flota.v1.checks_pb2 import CheckedPort, CheckNetworksRequest, NetworkReport
from flota.v1.control_pb2 import GetClusterRequest, ListNodesRequest
from flota.v1.objects_pb2 import Cluster, Node

# A node that has just joined may be busy, and its tunnels may need a moment.
_ATTEMPTS, _PAUSE = 2, 2.0
_MAX_LOGINS = 10


class Outsider(NamedTuple):
    """A machine that could not join the swarm, because it and the managers cannot connect to each other."""

    facts: Facts
    destination: str
    is_manager: bool


def _host_of(node: Node) -> Host:
    """Return the node as a Host.

    The node reports its own address. It is validated, because it appears in commands that the user runs as root.
    """
    destination = node.spec.annotations.labels.get(DESTINATION_LABEL, "")
    return Host(node_name(node), node_address(data_path_of(node)), destination)


def _vxlan_port_of(cluster: Cluster) -> int:
    return cluster.data_path_port or VXLAN_PORT


def _encrypt_directly(*ends: Node) -> bool:
    """Whether encrypted networks bypass the node tunnel: in one private network, and between public addresses."""
    is_public = not any(is_inside(node) or is_hidden(node) or is_translated(node) for node in ends)
    return is_public or all(map(is_inside, ends))


async def _swarm(session: Session) -> tuple[Cluster, Sequence[Node]]:
    cluster = (await until_answered(session, lambda: session.control.GetCluster(GetClusterRequest()))).cluster
    return cluster, (await until_answered(session, lambda: session.control.ListNodes(ListNodesRequest()))).nodes


async def check_network(session: Session, added: Collection[str]) -> tuple[list[str], set[Opening]]:
    """Test the network between the `added` nodes and all others. Return the failures and the ports to open.

    Raises ClientError.
    """

    async def ask() -> list[NetworkReport]:
        return [one async for one in session.checks.CheckNetworks(CheckNetworksRequest(added_node_ids=added))]

    cluster, nodes = await _swarm(session)
    if len(nodes) < 2 or not added:
        return [], set()
    echo("testing the network between the nodes")
    names = Names({node.id: node_name(node) for node in nodes}, {}, {})
    for attempt in range(_ATTEMPTS):
        await asyncio.sleep(_PAUSE if attempt else 0)
        reports = await until_answered(session, ask)
        ours = [_concerning(one, added) for one in reports if not one.error]
        cuts = list(cut_off(nodes, cluster.spec.node_tunnels))
        found = [
            *cuts,
            *unchecked_nodes((), (one for one in reports if one.node_id in added), names),
            *_untested(reports, added, names),
            *between_nodes(ours, names, encrypts=True, is_cut=bool(cuts)),
        ]
        closed = set(closed_ports(ours, {node.id: node for node in nodes}, _vxlan_port_of(cluster)))
        failures = [f"{one.area}: {one.what}: {one.advice}" for one in found if one.verdict == "failure"]
        if not closed and not failures:
            break
    if closed:
        return [], closed
    open_ones = [one for one in found if one.verdict == "warning" or not one.tried]
    open_ones += unchecked_nodes(nodes, (one for one in reports if one.node_id not in added), names)
    for one in open_ones:
        session.warn(f"{one.area}: {one.what}: {one.advice}")
    if not failures:
        if any(one.verdict == "failure" for one in between_nodes(reports, names, encrypts=True, is_cut=False)):
            session.warn("the network between other nodes has faults: flota network doctor")
        elif not open_ones:
            echo(f"the network between all {len(nodes)} nodes works")
    return failures, set()


def _untested(reports: Sequence[NetworkReport], added: Collection[str], names: Names) -> Iterator[CheckResult]:
    """Report a failure for each added node that sent no probes because the node, or all its peers, timed out."""
    late = ", ".join(sorted(names.node(one.node_id) for one in reports if one.was_late))
    for report in reports:
        if late and report.node_id in added and not report.trials and not report.error:
            what = f"it has joined, but its network is not tested, because {late} did not answer in time"
            yield failure(f"node {names.node(report.node_id)}", what, "run this command again")


def _concerning(report: NetworkReport, added: Collection[str]) -> NetworkReport:
    """Return the report without the results between two nodes that were already in the swarm."""
    if report.node_id in added:
        return report
    return NetworkReport(
        node_id=report.node_id,
        untried=report.untried,
        was_late=report.was_late,
        ways=[one for one in report.ways if one.node_id in added],
        trials=[one for one in report.trials if one.node_id in added],
        ports=[one for one in report.ports if one.node_id in added],
    )


def closed_ports(reports: Sequence[NetworkReport], nodes: Mapping[str, Node], vxlan_port: int) -> Iterator[Opening]:
    """Yield the ports to open, for both the advertised and the observed source address.

    VXLAN is the exception: it always sends from the advertised address.
    """
    hosts = {node_id: _host_of(node) for node_id, node in nodes.items()}
    sources = {
        (hosts[report.node_id].address, hosts[way.node_id]): node_address(way.source)
        for report in reports
        if report.node_id in nodes and not is_translated(nodes[report.node_id])
        for way in report.ways
        if way.node_id in nodes and not is_tunnel_address(way.address)
    }
    for opening in _closed_ports(reports, nodes, hosts, vxlan_port):
        yield opening
        if opening.port != vxlan_port and (source := sources.get((opening.source, opening.host))):
            yield opening._replace(source=source)


def _closed_ports(
    reports: Sequence[NetworkReport], nodes: Mapping[str, Node], hosts: Mapping[str, Host], vxlan_port: int
) -> Iterator[Opening]:
    """Yield the ports that seem closed."""
    passed = {(one.node_id, trial.node_id, trial.encrypted) for one in reports for trial in one.trials if trial.passes}
    for report in reports:
        if report.node_id in nodes:
            probes = _NodeProbes(report, nodes, hosts)
            for peer_id, is_encrypted in probes.lost(passed):
                yield from probes.overlay_ports(peer_id, is_encrypted, vxlan_port)
            yield from probes.rejected_udp_ports()
            yield from probes.unanswered_tcp_ports()


class _NodeProbes:
    """Derives closed ports from the probes that one node has sent."""

    def __init__(self, report: NetworkReport, nodes: Mapping[str, Node], hosts: Mapping[str, Host]) -> None:
        self._report = report
        self._nodes = nodes
        self._hosts = hosts
        self._sender = hosts[report.node_id]
        self._tunnelled = {way.node_id for way in report.ways if is_tunnel_address(way.address)}
        self._direct = {way.node_id for way in report.ways if way.node_id in nodes} - self._tunnelled

    def lost(self, passed: Collection[tuple[str, str, bool]]) -> Iterator[tuple[str, bool]]:
        """Yield (peer id, is encrypted) for each lost probe, unless the peer's probe of this node has passed."""
        for trial in self._report.trials:
            reverse = (trial.node_id, self._report.node_id, trial.encrypted)
            if trial.node_id in self._nodes and not (trial.passes or trial.error or reverse in passed):
                yield trial.node_id, trial.encrypted

    def overlay_ports(self, peer_id: str, is_encrypted: bool, vxlan_port: int) -> Iterator[Opening]:
        """Yield the ports that a lost probe needed. It is a round trip, so either node may have dropped it."""
        ends = (self._report.node_id, peer_id)
        if peer_id in self._direct or (is_encrypted and _encrypt_directly(*(self._nodes[end] for end in ends))):
            # If VXLAN is blocked, also list the WireGuard ports. Their probes prove nothing: WireGuard can pass a
            # closed port while both ends keep sending.
            ports = ENCRYPTED_PORTS if is_encrypted else (vxlan_port, *ENCRYPTED_PORTS)
            yield from firewall_rules.between(self._sender, self._hosts[peer_id], "udp", ports)
        elif peer_id in self._tunnelled and not is_encrypted:
            yield from (firewall_rules.tunnel(self._hosts[end]) for end in ends if not is_hidden(self._nodes[end]))

    def rejected_udp_ports(self) -> Iterator[Opening]:
        for way in self._report.ways:
            yield from self._on_direct_peer(way.node_id, "udp", way.rejected_ports)

    def unanswered_tcp_ports(self) -> Iterator[Opening]:
        for port in self._report.ports:
            # Skip services' published ports.
            if port.service or port.answer != CheckedPort.ANSWER_NONE or port.node_id not in self._nodes:
                continue
            if port.port in VOLUME_PORTS:
                yield from self._on_direct_peer(port.node_id, "tcp", VOLUME_PORTS)
            elif port.port == IMAGE_PORT:
                yield from self._on_direct_peer(port.node_id, "tcp", [IMAGE_PORT])
            else:
                yield firewall_rules.manager(self._hosts[port.node_id], port.port)

    def _on_direct_peer(self, peer_id: str, protocol: str, ports: Iterable[int]) -> Iterator[Opening]:
        """Open a peer's ports to this node, unless a tunnel carries their traffic."""
        if peer_id in self._direct:
            yield from (Opening(self._hosts[peer_id], protocol, port, self._sender.address) for port in ports)


async def needed_ports(session: Session, outsiders: Sequence[Outsider]) -> set[Opening]:
    """Return all ports needed between the outsiders and the nodes. None can be tested until the outsiders join."""
    if not outsiders:
        return set()
    cluster, nodes = await _swarm(session)
    hosts = [_host_of(node) for node in nodes]
    inside = {host for host, node in zip(hosts, nodes, strict=True) if is_inside(node)}
    needed = {
        firewall_rules.manager(_host_of(node), int(host_and_port(node.manager_status.address)[1]))
        for node in nodes
        if node.manager_status.address
    }
    version = 6 if any(":" in one.host.address for one in needed) else 4
    new = [Host(one.facts.hostname, own_addresses(one.facts).get(version, ""), one.destination) for one in outsiders]
    inside |= {host for host in new if host.address and is_private(host.address)}
    needed |= {
        firewall_rules.manager(host, MANAGER_PORT) for host, one in zip(new, outsiders, strict=True) if one.is_manager
    }
    for pair in (*itertools.combinations(new, 2), *itertools.product(new, hosts)):
        ends = [host.address for host in pair]
        for own in ports_between(cluster.spec.node_tunnels, ends, inside.issuperset(pair), _vxlan_port_of(cluster)):
            if own is TUNNELS:
                needed.update(map(firewall_rules.tunnel, pair))
            # VXLAN has no authentication, so its port is never opened to all.
            elif all(ends):
                needed.update(firewall_rules.between(*pair, own.protocol, own.numbers))
    return needed


async def rules_for(closed: Collection[Opening], machines: Sequence[Machine]) -> list[str]:
    """Return the instructions for opening the `closed` ports.

    To detect which firewall each node has, this also logs in to nodes that are not in `machines`.
    """
    hosts = sorted({one.host for one in closed})
    firewalls = await _firewalls([one for one in machines if any(one.destination == it.destination for it in hosts)])
    others = {host.destination for host in hosts} - {"", *(machine.destination for machine in machines)}
    # The destinations come from a label that anyone may have changed, so they may be invalid.
    with suppress(InvalidInput):
        async with connected(sorted(others)[:_MAX_LOGINS], may_ask=False) as (opened, _):
            firewalls |= await _firewalls(opened)
    lines = [
        line for host in hosts for line in firewall_rules.instructions(host, closed, firewalls.get(host.destination))
    ]
    return ["a firewall keeps nodes apart. Add these rules as root, and run this command again.", *lines]


async def _firewalls(machines: Sequence[Machine]) -> dict[str, list[str]]:
    found = {}
    for machine in machines:
        with suppress(MachineFailed):
            found[machine.destination] = (await machine.script("firewalls.sh")).splitlines()
    return found
