"""`flota service explain`: why each task runs on its node, or on none."""

import click

from flota.cli import completion
from flota.cli.arguments.options import data_format_option
from flota.cli.groups import Command
from flota.specs.access.ownership import STACK
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.cli.output.explanation import explanation, explanation_data
lazy from flota.client import lookup
lazy from flota.client.stacks.git_sync import followed, in_one_line
lazy from flota.terminal.output.objects import print_data
lazy from flota.terminal.output.tasks import hostnames
lazy from flota.v1.checks_pb2 import ListRefusalsRequest
lazy from flota.v1.control_pb2 import ExplainServiceRequest, ListNodesRequest


@click.command(
    cls=Command,
    examples=[
        "flota service explain web",
        "flota service explain --history web",
        "flota service explain --nodes web",
    ],
)
@click.option("--history", is_flag=True, help="Include tasks that have ended or are shutting down.")
@click.option("--nodes", is_flag=True, help="Show for each node whether it could take another task.")
@data_format_option
@click.argument("service", shell_complete=completion.services)
@with_session
async def explain(session: Session, service: str, history: bool, nodes: bool, form: str | None) -> None:
    """Explain why each task of SERVICE runs on its node, or why it is pending: by node and scheduling filter."""
    found = await lookup.service(session, service)
    answer = await session.control.ExplainService(ExplainServiceRequest(service_id=found.id))
    names = hostnames((await session.control.ListNodes(ListNodesRequest())).nodes)
    stack = found.spec.annotations.labels.get(STACK)
    from_git = (await followed(session)).get(stack) if stack else None
    spec, refusals = answer.service.spec, None
    if spec.allow_from or any(port.allow for port in spec.endpoint.ports):
        refusals = await session.checks.ListRefusals(ListRefusalsRequest(service_id=found.id))
    git = in_one_line(from_git) if from_git else ""
    if form:
        print_data(explanation_data(answer, names, history, nodes, git, refusals), form)
    else:
        echo(*explanation(answer, names, history, nodes, git, refusals))
