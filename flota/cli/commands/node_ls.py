"""`flota node ls`."""

from typing import Any

import click

from flota.base.wall_time import wall_time
from flota.cli.arguments.filters import Filters
from flota.cli.arguments.options import filter_option, format_option, quiet_option
from flota.cli.groups import Command
from flota.client.text.formatting import capital, labels_text, natural
from flota.specs.docker_api.filters import select
from flota.terminal.output.tables import Column, print_rows
from flota.terminal.session import Session, reads
lazy from flota.admin.doctor.node_tunnels import cut_off
lazy from flota.specs.docker_api.responses import availability, reachability
lazy from flota.specs.docker_api.swarm_filters import NODES
lazy from flota.specs.docker_api.values import word
lazy from flota.specs.nodes.node_identity import conflicts
lazy from flota.specs.nodes.reboots import phase_word
lazy from flota.v1.control_pb2 import GetClusterRequest, ListNodesRequest
lazy from flota.v1.objects_pb2 import Cluster, Node
lazy from flota.v1.types_pb2 import NodeState

_FILTERS = ("id", "name", "label", "node.label", "membership", "role")
_COLUMNS = (
    Column("ID", "ID"),
    Column("Hostname", "HOSTNAME"),
    Column("Status", "STATUS"),
    Column("Availability", "AVAILABILITY"),
    Column("ManagerStatus", "MANAGER STATUS"),
    Column("EngineVersion", "ENGINE VERSION"),
)
# Shown only if the swarm has floating addresses.
_FLOATING = Column("FloatingAddresses", "FLOATING ADDRESSES")
_REBOOT = Column("Reboot", "REBOOT")
_MORE = {"Self": "", "TLSStatus": "TLS STATUS", "Address": "ADDRESS", "Labels": "LABELS"}


@click.command(
    cls=Command,
    examples=[
        "flota node ls",
        "flota node ls --filter role=manager",
        "flota node ls --format '{{.Hostname}} {{.Status}}'",
    ],
)
@filter_option(*_FILTERS)
@format_option
@quiet_option()
@reads
async def ls(session: Session, filters: tuple[str, ...], form: str | None, quiet: bool) -> None:
    """List the nodes of the swarm; * marks the one you are connected to."""
    wanted = Filters(filters, _FILTERS)

    answer, info, inspected = await session.gather(
        session.control.ListNodes(ListNodesRequest()),
        session.info(),
        session.control.GetCluster(GetClusterRequest()),
    )
    nodes = select(NODES, wanted, answer.nodes, Node())
    nodes.sort(key=lambda node: natural(node.description.hostname))
    rows = [_row(node, info.node_id, inspected.cluster) for node in nodes]
    if form in (None, "", "table") and not quiet:
        for row in rows:
            row["ID"] = f"{row['ID']} {'*' if row['Self'] else ' '}"
    optional = {_FLOATING: bool(inspected.cluster.floating_addresses), _REBOOT: any(row["Reboot"] for row in rows)}
    shown = [column for column, is_used in optional.items() if is_used and form in (None, "", "table")]
    hidden = {column.field: column.header for column in optional if column not in shown}
    print_rows((*_COLUMNS, *shown), rows, form, quiet, _MORE | hidden)
    if form in (None, "", "table") and not quiet:
        for conflict in conflicts(nodes, wall_time()):
            session.warn(f"{conflict.text}; {conflict.fix}")
        for finding in cut_off(nodes, inspected.cluster.spec.node_tunnels):
            session.warn(f"{finding.what}; {finding.advice}")


def _row(node: Node, own_id: str, cluster: Cluster) -> dict[str, Any]:
    manager, tls = node.manager_status, node.description.tls_info
    root = cluster.root_ca.certificate
    held = [one.address.partition("/")[0] for one in cluster.floating_addresses if one.node_id == node.id]
    standing = "leader" if manager.leader else reachability(manager.reachability)
    trust = "Unknown" if not tls.trust_root else "Ready" if tls.trust_root == root else "Needs Rotation"
    return {
        "ID": node.id,
        "Self": node.id == own_id,
        "Hostname": node.description.hostname,
        "Status": capital(word(NodeState.Name(node.status.state), "NODE_STATE_")),
        "Availability": capital(availability(node.spec.availability)),
        "ManagerStatus": capital(standing) if node.HasField("manager_status") else "",
        "EngineVersion": node.description.engine.version,
        "TLSStatus": trust,
        "Address": node.status.address,
        "Labels": labels_text(node.spec.annotations.labels),
        "FloatingAddresses": ", ".join(held) if node.status.state == NodeState.NODE_STATE_READY else "",
        "Reboot": capital(_reboot(node)),
    }


def _reboot(node: Node) -> str:
    if (phase := phase_word(node.reboot)) not in ("", "done", "skipped"):
        return phase
    return "required" if node.description.reboot_required else ""
