"""`flota doctor`."""

import datetime
from pathlib import Path
lazy import asyncio

import click
lazy import grpc

from flota.base.own_version import release
from flota.cli.arguments.options import data_format_option
from flota.cli.groups import Command
from flota.client.connection.daemon_advice import how_to_start
from flota.client.session import failure_of
from flota.terminal.session import Session, with_session
lazy from flota.admin.doctor import machine, network_checks, swarm
lazy from flota.admin.doctor.firewall import firewall
lazy from flota.admin.doctor.machine import Machine, checks
lazy from flota.admin.doctor.problems import swarm_problems
lazy from flota.admin.doctor.report import report
lazy from flota.admin.doctor.result import CheckResult, failure, warning
lazy from flota.specs.messages.problems import RESTORE_QUORUM
lazy from flota.specs.networks.node_addresses import node_address
lazy from flota.specs.networks.node_reach import data_path_of
lazy from flota.v1.control_pb2 import GetClusterRequest, ListNodesRequest
lazy from flota.v1.local_pb2 import InfoRequest, InfoResponse
lazy from flota.v1.types_pb2 import NodeRole


@click.command(
    cls=Command, examples=["flota doctor", "flota doctor --format json | jq '.[] | select(.verdict != \"ok\")'"]
)
@data_format_option
@with_session
async def doctor(session: Session, form: str | None) -> None:
    """Check this machine and its node for problems, and say how to fix them.

    Checks programs, kernel, control groups, disk, memory, clock, ports and firewalls. If the daemon is running, also
    checks the node, its certificate and its connection to the managers, and probes its networks and published ports. On
    a manager, probes those of all nodes and adds the problems that flota status lists. Changes no service or network.
    The exit status is 1 if a check fails.
    """
    report(_without_repeats(await _findings(session)), form)


def _without_repeats(findings: list[CheckResult]) -> list[CheckResult]:
    """Omit the swarm's problems that a later check has found too, and has printed with its area in front."""
    checked = {(finding.code, finding.what.partition(": ")[2]) for finding in findings if finding.code}
    return [finding for finding in findings if (finding.code, finding.what) not in checked]


async def _findings(session: Session) -> list[CheckResult]:
    if session.elsewhere:
        unchecked = warning("machine", "only the swarm is checked from here", "run flota doctor on each node, too")
        return [unchecked, *await swarm_problems(session), *await network_checks.summary(session, is_manager=True)]
    here = machine.Machine()
    own: list[CheckResult] = []
    try:
        info = await session.local.Info(InfoRequest())
    except grpc.aio.AioRpcError as error:
        own.append(failure("daemon", str(failure_of(error, session.host)), how_to_start(session.host)))
        return [*await asyncio.to_thread(_machine, here), *own]
    here.state = Path(info.state_directory or here.state)
    here.in_swarm = info.state not in (InfoResponse.STATE_INACTIVE, InfoResponse.STATE_ERROR)
    own += swarm.node(info, release())
    if info.state in (InfoResponse.STATE_ACTIVE, InfoResponse.STATE_INACTIVE):
        own += await network_checks.local_networks(session)
    if here.in_swarm:
        own += swarm.certificate(here.state / "identity", datetime.datetime.now(datetime.UTC))
        own += await swarm.managers_reached(peer.address for peer in info.managers)
    if info.state == InfoResponse.STATE_ACTIVE and info.role == NodeRole.NODE_ROLE_MANAGER:
        try:
            own += await swarm_problems(session)
            nodes = (await session.control.ListNodes(ListNodesRequest())).nodes
            here.peers = sorted({node_address(data_path_of(node)) for node in nodes if node.id != info.node_id} - {""})
            here.node_tunnels = (await session.control.GetCluster(GetClusterRequest())).cluster.spec.node_tunnels
        except grpc.aio.AioRpcError as error:
            own.append(failure("swarm", str(failure_of(error, session.host)), RESTORE_QUORUM))
    is_cut_off = any(one.area == "swarm" and one.advice and not one.code for one in own)
    if info.state == InfoResponse.STATE_ACTIVE and not is_cut_off:
        own += await network_checks.summary(session, is_manager=info.role == NodeRole.NODE_ROLE_MANAGER)
    return [*await asyncio.to_thread(_machine, here), *own]


def _machine(here: Machine) -> list[CheckResult]:
    return [*checks(here), *firewall(here)]
