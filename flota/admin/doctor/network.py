"""Evaluates the nodes' checks for `network doctor`: connectivity, tunnels, networks, DNS, clocks. Pure."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace

from flota.admin.doctor.result import CheckResult, failure, ok, warning
from flota.base.deadlines import RoundTrip
from flota.specs.networks.node_ports import VXLAN_PORT
from flota.specs.networks.node_reach import TUNNEL_PORT, is_tunnel_address
from flota.specs.rollout.lifecycle import Phase, classify
from flota.v1.checks_pb2 import CheckedWay, NetworkReport
from flota.v1.control_pb2 import NetworkUse
from flota.v1.objects_pb2 import Node, Task
from flota.v1.types_pb2 import NodeState, TaskState

# Seconds after which a tunnel without a new handshake counts as down. WireGuard sends a keepalive every 25 s here, and
# repeats the handshake every two minutes.
_OLD_HANDSHAKE = 200
_NEARLY_FULL = 0.9
# Tolerated clock skew in seconds: harmless for certificates and logs.
_SKEW = 2.0
_ARROW = "→"


@dataclass(frozen=True)
class Names:
    """Names of objects, by id (`nodes`, `networks`) or by VXLAN address."""

    nodes: Mapping[str, str]
    networks: Mapping[str, str]
    addresses: Mapping[str, str]

    def node(self, node_id: str) -> str:
        """A node's hostname."""
        return self.nodes.get(node_id, node_id)


def ways(reports: Iterable[NetworkReport], names: Names) -> Iterator[CheckResult]:
    """Evaluate the underlay connectivity between each pair of nodes. A pair that works both ways gets one line."""
    found = {(report.node_id, way.node_id): way for report in reports for way in report.ways}
    reported: set[tuple[str, str]] = set()
    for (here, there), way in found.items():
        back = found.get((there, here))
        if (there, here) in reported:
            continue
        if back is not None and _works(way) and _works(back):
            reported.add((here, there))
            slower = max(way.round_trip_seconds, back.round_trip_seconds) * 1e3
            area = f"{names.node(here)} ↔ {names.node(there)}"
            found_ok = ok(area, f"round trip {slower:.1f} ms, {min(way.mtu, back.mtu)} bytes in one packet")
            yield replace(found_ok, is_notable=_is_far(way, back))
        else:
            yield from _way(f"{names.node(here)} {_ARROW} {names.node(there)}", way)


def _is_far(*probes: CheckedWay) -> bool:
    round_trip = RoundTrip()
    for way in probes:
        round_trip.record(way.round_trip_seconds)
    return bool(round_trip.milliseconds)


def _works(way: CheckedWay) -> bool:
    return bool(way.round_trip_seconds) and way.passes >= way.mtu and not way.rejected_ports and not way.error


def _way(area: str, way: CheckedWay) -> Iterator[CheckResult]:
    if way.error:
        yield failure(area, f"{way.address}: {way.error}", "the worker must be root on its node")
        return
    if not way.round_trip_seconds:
        yield failure(area, f"{way.address} does not answer", "is the machine up? is there a firewall?")
        return
    if way.passes < way.mtu:
        yield failure(
            area,
            f"packets of more than {way.passes} bytes are lost on the way to {way.address}, which takes {way.mtu}",
            f"set the MTU of the interfaces at both ends to {way.passes}, and restart flota there",
        )
    else:
        took = way.round_trip_seconds * 1e3
        found_ok = ok(area, f"{way.address} answers within {took:.1f} ms, {way.mtu} bytes in one packet")
        yield replace(found_ok, is_notable=_is_far(way))
    for port in way.rejected_ports:
        yield failure(area, f"UDP {port} is rejected on the way to {way.address}", f"let UDP {port} through")


def tunnels(reports: Iterable[NetworkReport], names: Names) -> Iterator[CheckResult]:
    """Check the WireGuard handshakes between nodes that share encrypted networks."""
    for report in reports:
        for tunnel in report.tunnels:
            area = f"tunnel {names.node(report.node_id)} {_ARROW} {names.addresses.get(tunnel.address, tunnel.address)}"
            age = tunnel.handshake_age_seconds
            if 0 <= age <= _OLD_HANDSHAKE:
                yield ok(area, f"last WireGuard handshake {age:.0f} s ago")
                continue
            since = "yet" if age < 0 else f"for {age:.0f} s"
            listens = ", ".join(map(str, tunnel.ports))
            yield failure(
                area,
                f"no WireGuard handshake {since}",
                f"let UDP 51820 and 51821 through to {tunnel.address} (it listens at {listens})",
            )


def paths(reports: Iterable[NetworkReport], names: Names) -> Iterator[CheckResult]:
    """Check that tasks reach each other over their networks, using one task per node and network."""
    fine: dict[str, int] = {}
    for report in reports:
        tunnelled = {way.node_id for way in report.ways if is_tunnel_address(way.address)}
        for path in report.paths:
            network = names.networks.get(path.network_id, path.network_id)
            fine.setdefault(network, 0)
            if path.round_trip_seconds:
                fine[network] += 1
                continue
            port = TUNNEL_PORT if path.node_id in tunnelled else VXLAN_PORT
            yield failure(
                f"network {network}",
                f"from {names.node(report.node_id)}, {path.address} on {names.node(path.node_id)} does not answer",
                f"if the nodes reach each other: let UDP {port} through, or 51820 and 51821 for an encrypted network",
            )
    for network, count in sorted(fine.items()):
        if count:
            yield ok(
                f"network {network}",
                f"tasks reach each other over {count} {'path' if count == 1 else 'paths'} between nodes",
            )


def addresses(use: Iterable[NetworkUse], names: Names) -> Iterator[CheckResult]:
    """Networks that have (almost) run out of addresses."""
    for one in use:
        area = f"network {names.networks.get(one.network_id, one.network_id)}"
        if not one.size:
            yield warning(area, "it has no addresses yet", "is there a leader? see flota node ls")
        elif one.used >= one.size:
            yield failure(area, f"all {one.size} addresses are in use", "put services on a larger network")
        elif one.used >= _NEARLY_FULL * one.size:
            yield warning(area, f"{one.used} of {one.size} addresses are in use", "a larger subnet will be needed")
        else:
            yield ok(area, f"{one.used} of {one.size} addresses are in use")


def clocks(reports: Iterable[NetworkReport], names: Names) -> Iterator[CheckResult]:
    """Each node's clock compared with the leader's."""
    checked = list(reports)
    ahead = {names.node(report.node_id): report.clock_ahead_seconds for report in checked}
    wrong = {name: seconds for name, seconds in sorted(ahead.items()) if abs(seconds) > _SKEW}
    for name, seconds in wrong.items():
        skew = f"{abs(seconds):.0f} s {'ahead of' if seconds > 0 else 'behind'} the leader"
        yield warning("clocks", f"node {name} is {skew}", "synchronize the clocks: chrony, NTP")
    if checked and not wrong:
        yield ok("clocks", f"{len(checked)} nodes agree to {_SKEW:g} s")


def expected(tasks: Iterable[Task], own: Task) -> set[str]:
    """Return the expected DNS answer for `own`'s service: the ready tasks' addresses on `own`'s first network."""
    network = own.networks[0].network_id
    return {
        address.partition("/")[0]
        for task in tasks
        if task.service_id == own.service_id and classify(task) is Phase.READY
        for one in task.networks
        if one.network_id == network
        for address in one.addresses
    }


def in_service(tasks: Iterable[Task], nodes: Iterable[Node]) -> list[Task]:
    """Drop the tasks of nodes that are down: they count as running until they are replaced, but get no traffic."""
    down = {node.id for node in nodes if node.status.state == NodeState.NODE_STATE_DOWN}
    return [task for task in tasks if task.node_id not in down]


def names_right(reports: Iterable[NetworkReport], tasks: Iterable[Task], names: Names) -> Iterator[CheckResult]:
    """Whether DNS gives tasks the right addresses for their own service, on every node."""
    known = {task.id: task for task in tasks}
    right: dict[str, int] = {}
    for report in reports:
        # A node's DNS omits unreachable tasks; paths() reports the cause.
        unreached = {path.node_id for path in report.paths if not path.round_trip_seconds}
        reached = [task for task in known.values() if task.node_id not in unreached]
        for name in report.names:
            task = known.get(name.task_id)
            if task is None or not task.networks or task.status.state != TaskState.TASK_STATE_RUNNING:
                continue
            service, node = task.service_annotations.name, names.node(report.node_id)
            wanted = expected(known.values(), task)
            if name.error:
                yield failure(
                    f"names of {service}",
                    f"its task on {node} cannot ask its DNS server: {name.error}",
                    "see the worker's log there",
                )
            elif not expected(reached, task) <= set(name.addresses) <= wanted:
                shown, meant = (", ".join(sorted(one)) or "no address" for one in (name.addresses, wanted))
                yield failure(
                    f"names of {service}",
                    f"tasks.{service} resolves to {shown} on {node} instead of {meant}",
                    "is that node connected to a manager? run flota doctor there",
                )
            else:
                right[service] = right.get(service, 0) + 1
    for service, count in sorted(right.items()):
        yield ok(f"names of {service}", f"tasks.{service} is correct on {count} {'node' if count == 1 else 'nodes'}")


def unchecked_nodes(nodes: Iterable[Node], reports: Iterable[NetworkReport], names: Names) -> Iterator[CheckResult]:
    """Nodes that could not run the checks."""
    for node in nodes:
        if node.status.state == NodeState.NODE_STATE_DOWN:
            yield warning(f"node {names.node(node.id)}", "down, not checked", "see flota node ls")
    for report in reports:
        if report.error:
            yield failure(
                f"node {names.node(report.node_id)}", f"the check failed: {report.error}", "see flota node ls"
            )


def encryption(nodes: Iterable[Node], encrypted: bool, names: Names) -> Iterator[CheckResult]:
    """Nodes without WireGuard, if there are encrypted networks."""
    without = sorted(names.node(node.id) for node in nodes if encrypted and not node.description.wireguard)
    if without:
        yield failure(
            "encryption",
            f"there is no WireGuard on {', '.join(without)}: tasks on encrypted networks cannot run there",
            "install wireguard-tools, and wireguard-go if the kernel has none",
        )
