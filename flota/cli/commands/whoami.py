"""`flota whoami`."""

from typing import Any

import click

from flota.cli.arguments.options import inspect_format_option
from flota.cli.groups import Command
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.cli.output.pretty import Lines
lazy from flota.client.users.users import quota_fields
lazy from flota.terminal.output.objects import print_object
lazy from flota.v1.control_pb2 import GetClusterRequest
lazy from flota.v1.users_pb2 import GetCallerRequest, UserRole


@click.command(cls=Command, examples=["flota whoami", "flota whoami --format '{{.Role}}'"])
@inspect_format_option
@with_session
async def whoami(session: Session, form: str | None) -> None:
    """Show who you are to the swarm, what you may do, and where commands go."""
    shape = await caller_shape(session)
    if form:
        print_object(shape, form)
        return
    lines = Lines()
    lines.field("User", shape["User"])
    lines.field("Role", shape["Role"])
    lines.some("Stacks", ", ".join(shape["Stacks"]) or ("all" if shape["Role"] == "operator" else ""))
    lines.some("Reserved CPUs", shape["CPUs"])
    lines.some("Reserved memory", shape["Memory"])
    lines.some("Certificate ends", shape["Expires"])
    lines.some("Context", shape["Context"])
    lines.field("Host", shape["Host"])
    lines.field("Swarm", shape["ClusterID"])
    echo(*lines)


async def caller_shape(session: Session) -> dict[str, Any]:
    context, tunnel = session.target.context, session.tunnel
    shape: dict[str, Any] = {"User": "root", "Role": "admin", "Stacks": [], "CPUs": "", "Memory": "", "Expires": ""}
    shape |= {"Context": context.name if context else "", "Host": f"ssh://{tunnel.machine}" if tunnel else session.host}
    if not session.remote:
        return shape | {"ClusterID": (await session.control.GetCluster(GetClusterRequest())).cluster.id}
    answer = await session.users.GetCaller(GetCallerRequest(certificate=session.credentials.certificate))
    if answer.HasField("user"):
        role = UserRole.Name(answer.user.role).removeprefix("USER_ROLE_").lower()
        shape |= {"User": answer.user.name, "Role": role, "Stacks": list(answer.user.stacks)}
        shape |= quota_fields(answer.user.quota, answer.reserved)
        shape["Expires"] = f"{answer.expires_at.ToDatetime():%Y-%m-%dT%H:%M:%SZ}"
    return shape | {"ClusterID": answer.cluster_id}
