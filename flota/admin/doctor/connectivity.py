"""Evaluates the nodes' probes: full-size packets over each kind of network, and each other's published ports."""

from collections.abc import Iterable, Iterator, Sequence

from flota.admin.doctor.network import Names
from flota.admin.doctor.result import CheckResult, failure, ok, untried, warning
from flota.specs.messages.command_lines import shell_words
from flota.specs.networks.node_reach import TUNNEL_DEVICES, TUNNEL_PORT, is_tunnel_address
from flota.specs.routing.reverse_proxy import THE_DOOR
from flota.v1.checks_pb2 import CheckedPort, CheckedTrial, CheckedWay, NetworkReport

_PORTS = "published ports"
_MAX_NAMED = 10
_BY_HAND = "try them with a client of your own"
_LATE = "check the load of that machine, and run this command again"
_NAT = "behind NAT a node must advertise its public address (--advertise-addr)"


def trials(
    reports: Sequence[NetworkReport], names: Names, encrypts: bool, is_cut: bool = False
) -> Iterator[CheckResult]:
    """Evaluate the probes between each pair of nodes, over plain and encrypted test networks.

    `encrypts`: the swarm has an encrypted network. `is_cut`: some nodes lack required tunnels and may send no probes.
    """
    if left_out := max((one.nodes_left_out for one in reports), default=0):
        what = f"networks between a node and up to {left_out} of the others"
        yield untried("pairs of nodes", what, "flota network doctor on a manager tries 50 together, others each time")
    for report in reports:
        if report.untried:
            what = f"trial networks could not be tried there: {report.untried}"
            advice = _LATE if report.was_late else "check again"
            yield warning(f"node {names.node(report.node_id)}", what, advice)
    tunnels = {(one.node_id, way.node_id): way for one in reports for way in one.ways if is_tunnel_address(way.address)}
    if len(reports) > 1 and not is_cut and not any(one.trials or one.untried for one in reports):
        yield warning("plain networks", "no packets were sent over networks", "check again")
    for kind, encrypted in (("plain", False), ("encrypted", True)):
        tried = [(one.node_id, trial) for one in reports for trial in one.trials if trial.encrypted == encrypted]
        # A WireGuard handshake may complete after one node's probe has timed out. Ignore that failure if the probe in
        # the opposite direction succeeded.
        late = {(trial.node_id, node_id) for node_id, trial in tried if encrypted and trial.passes}
        tried = [
            (node_id, one) for node_id, one in tried if one.passes or one.error or (node_id, one.node_id) not in late
        ]
        wrong = [(node_id, trial) for node_id, trial in tried if trial.error or trial.passes < trial.mtu]
        for node_id, trial in wrong:
            what, advice = _lost(names.node(node_id), trial, names, tunnels.get((node_id, trial.node_id)))
            if encrypted and not encrypts:
                yield warning(f"{kind} networks", f"{what} (no network is encrypted yet)", advice)
            else:
                yield failure(f"{kind} networks", what, advice)
        if tried and not wrong:
            size = min(trial.mtu for _, trial in tried)
            yield ok(f"{kind} networks", f"packets of {size} bytes pass on {len(tried)} paths between nodes")


def _lost(here: str, trial: CheckedTrial, names: Names, tunnel: CheckedWay | None) -> tuple[str, str]:
    remote = names.node(trial.node_id)
    if trial.error:
        return f"{here} cannot be on one: {trial.error}", "run flota doctor there"
    if trial.passes:
        return (
            f"from {here} to {remote}, packets of more than {trial.passes} bytes are lost, and tasks send {trial.mtu}",
            f"lower the MTU of both nodes' interfaces by {trial.mtu - trial.passes}, unless that is done, "
            "and restart flota there",
        )
    if tunnel is not None:
        rule = f"nftables rules of your own need {TUNNEL_DEVICES} accept in their input chain"
        if tunnel.round_trip_seconds and not trial.encrypted:
            what = f"the tunnel from {here} to {remote} is up, but a firewall drops the networks' packets in it"
            return what, f"{rule}; run flota doctor on both nodes"
        ports = f"51820 to {TUNNEL_PORT}" if trial.encrypted else str(TUNNEL_PORT)
        opening = f"let UDP {ports} through to nodes that are not behind NAT, and let no other program use it"
        advice = f"{opening}; {rule}; run flota doctor on both nodes"
        return f"nothing passes the tunnel from {here} to {remote} and back", advice
    ports = "51820 and 51821" if trial.encrypted else "4789 (or the swarm's --data-path-port)"
    return f"nothing passes from {here} to {remote} and back", f"let UDP {ports} through both ways; {_NAT}"


def without_filtered_pings(reports: Iterable[NetworkReport]) -> Iterator[NetworkReport]:
    """Drop unanswered pings between nodes whose networks work, because many firewalls drop ICMP."""
    for report in reports:
        works = {trial.node_id for trial in report.trials if trial.passes and not trial.encrypted}
        ways = [way for way in report.ways if way.round_trip_seconds or way.node_id not in works]
        yield NetworkReport(node_id=report.node_id, ways=ways)


def ports(reports: Iterable[NetworkReport], names: Names) -> Iterator[CheckResult]:
    """Evaluate the probes of published ports and reverse proxy ports, each sent from another node."""
    listed = [(report.node_id, port) for report in reports for port in report.ports]
    tried = [(node_id, port) for node_id, port in listed if not port.untried]
    refusing: dict[tuple[str, int], list[str]] = {}
    for node_id, port in tried:
        remote = names.node(port.node_id)
        if port.answer == CheckedPort.ANSWER_REFUSED:
            refusing.setdefault((port.service, port.port), []).append(remote)
        elif port.answer != CheckedPort.ANSWER_ACCEPTED:
            yield failure(
                _PORTS,
                f"port {port.port} of {port.service} on {remote} does not answer {names.node(node_id)}",
                f"fix other failures first; let TCP {port.port} through to {remote}, and run flota doctor there",
            )
    for (service, number), nodes in sorted(refusing.items()):
        listen = (
            "its program must listen on the target port at 0.0.0.0 ([::] for IPv6): "
            f"flota service logs {shell_words(service)}"
        )
        yield warning(
            _PORTS,
            f"port {number} of {service} refuses connections on {', '.join(sorted(nodes))}",
            "does a firewall reject it? flota doctor there" if service == THE_DOOR else listen,
        )
    by_neighbours = [port for node_id, port in tried if node_id != port.node_id]
    if by_neighbours and all(port.answer == CheckedPort.ANSWER_ACCEPTED for _, port in tried):
        count, answering = len({one.port for one in by_neighbours}), len({one.node_id for one in by_neighbours})
        yield ok(_PORTS, f"TCP ports that answer a neighbour: {count}; nodes tried: {answering}")
    if alone := sorted({names.node(node_id) for node_id, port in tried if node_id == port.node_id}):
        yield untried(_PORTS, f"those of {_some(alone)} from another machine", _BY_HAND)
    left = {(port.port, port.service, port.untried) for _, port in listed if port.untried}
    if left:
        yield untried(_PORTS, _some([f"{port} of {name} ({why})" for port, name, why in sorted(left)]), _BY_HAND)


def _some(words: Sequence[str]) -> str:
    more = len(words) - _MAX_NAMED
    return ", ".join(words[:_MAX_NAMED]) + (f" and {more} more" if more > 0 else "")
