"""Checks of the dashboard's route, beyond those of every route."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from flota.cli.doctor.finding import Finding, failure
from flota.client.site_certificates import certificate_for
from flota.specs.dashboard import host_of
from flota.v1.front_door import DASHBOARD
from flota.v1.types_pb2 import NodeState

if TYPE_CHECKING:
    from flota.v1.control_pb2 import ListRoutesResponse
    from flota.v1.objects_pb2 import Cluster, Node


def dashboard_route(cluster: Cluster, nodes: Iterable[Node], listing: ListRoutesResponse) -> Iterator[Finding]:
    """It has no plain HTTP to fall back on, and its requests go on to a port of the managers."""
    if not (host := host_of(cluster)):
        return
    if listing.services and certificate_for(listing, host) is None:
        cure = "flota swarm update --acme-email ADDRESS or --internal-domain DOMAIN gets one; flota route ls shows it"
        yield failure("dashboard", f"https://{host} does not answer: it has no certificate yet", cure)
    ready = (node for node in nodes if node.status.state == NodeState.NODE_STATE_READY)
    if names := sorted(node.description.hostname for node in ready if DASHBOARD in node.description.door_faults):
        port = cluster.spec.dashboard.port
        what = f"https://{host} answers 503 on {', '.join(names)}: no manager serves it to them"
        yield failure("dashboard", what, f"open TCP port {port} of the managers to the nodes, or see their logs")
