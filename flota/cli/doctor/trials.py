"""Evaluates what nodes have tried: full-size packets over each kind of network, and each other's published ports."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from flota.cli.doctor.finding import Finding, failure, ok, warning
from flota.cli.doctor.network import Names
from flota.v1.checks_pb2 import CheckedPort, CheckedTrial, NetworkReport
from flota.v1.node_reach import TUNNEL_PORT, is_tunnel_address

_NAT = "behind NAT a node must advertise its public address (--advertise-addr)"


def trials(reports: Sequence[NetworkReport], names: Names, encrypts: bool) -> Iterator[Finding]:
    """Each pair of nodes over each kind of network. `encrypts`: the swarm has an encrypted network."""
    for report in reports:
        if report.untried:
            what = f"trial networks could not be tried there: {report.untried}"
            yield warning(f"node {names.node(report.node_id)}", what, "upgrade flota there, or check again")
    tunnelled = {(one.node_id, way.node_id) for one in reports for way in one.ways if is_tunnel_address(way.address)}
    if len(reports) > 1 and not any(one.trials or one.untried for one in reports):
        yield warning("plain networks", "no packets were sent over networks", "upgrade flota on the leader")
    for kind, encrypted in (("plain", False), ("encrypted", True)):
        tried = [(one.node_id, trial) for one in reports for trial in one.trials if trial.encrypted == encrypted]
        wrong = [(node_id, trial) for node_id, trial in tried if trial.error or trial.passes < trial.mtu]
        for node_id, trial in wrong:
            what, advice = _lost(names.node(node_id), trial, names, (node_id, trial.node_id) in tunnelled)
            if encrypted and not encrypts:
                yield warning(f"{kind} networks", f"{what} (no network is encrypted yet)", advice)
            else:
                yield failure(f"{kind} networks", what, advice)
        if tried and not wrong:
            size = min(trial.mtu for _, trial in tried)
            yield ok(f"{kind} networks", f"packets of {size} bytes pass on {len(tried)} paths between nodes")


def _lost(here: str, trial: CheckedTrial, names: Names, is_tunnelled: bool) -> tuple[str, str]:
    there = names.node(trial.node_id)
    if trial.error:
        return f"{here} cannot be on one: {trial.error}", "run flota doctor there"
    if trial.passes:
        return (
            f"from {here} to {there}, packets of more than {trial.passes} bytes are lost, and tasks send {trial.mtu}",
            f"lower the MTU of both nodes' interfaces by {trial.mtu - trial.passes}",
        )
    if is_tunnelled:
        ports = f"51820 to {TUNNEL_PORT}" if trial.encrypted else str(TUNNEL_PORT)
        advice = f"let UDP {ports} through to nodes with a public address, and run flota doctor on both nodes"
        return f"nothing passes the tunnel from {here} to {there} and back", advice
    ports = "51820 and 51821" if trial.encrypted else "4789 (or the swarm's --data-path-port)"
    return f"nothing passes from {here} to {there} and back", f"let UDP {ports} through both ways; {_NAT}"


def without_filtered_pings(reports: Iterable[NetworkReport]) -> Iterator[NetworkReport]:
    """The reports without unanswered pings between nodes whose networks work: many firewalls drop ICMP."""
    for report in reports:
        works = {trial.node_id for trial in report.trials if trial.passes and not trial.encrypted}
        ways = [way for way in report.ways if way.round_trip_seconds or way.node_id not in works]
        yield NetworkReport(node_id=report.node_id, ways=ways)


def ports(reports: Iterable[NetworkReport], names: Names) -> Iterator[Finding]:
    """Published ports, each tried from another node."""
    tried = [(report.node_id, port) for report in reports for port in report.ports]
    refusing: dict[tuple[str, int], list[str]] = {}
    for node_id, port in tried:
        there = names.node(port.node_id)
        if port.answer == CheckedPort.ANSWER_REFUSED:
            refusing.setdefault((port.service, port.port), []).append(there)
        elif port.answer != CheckedPort.ANSWER_ACCEPTED:
            yield failure(
                "published ports",
                f"port {port.port} of {port.service} on {there} does not answer {names.node(node_id)}",
                f"mend other failures first; let TCP {port.port} through to {there}, and run flota doctor there",
            )
    for (service, number), nodes in sorted(refusing.items()):
        yield warning(
            "published ports",
            f"port {number} of {service} refuses connections on {', '.join(sorted(nodes))}",
            f"its program must listen on the target port at 0.0.0.0: flota service logs {service}",
        )
    if tried and all(port.answer == CheckedPort.ANSWER_ACCEPTED for _, port in tried):
        count, answering = len({port.port for _, port in tried}), len({port.node_id for _, port in tried})
        yield ok("published ports", f"TCP ports that answer a neighbour: {count}; nodes tried: {answering}")
