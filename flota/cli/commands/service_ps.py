"""`flota service ps`."""

import click

from flota.cli import completion
from flota.cli.arguments.options import filter_option, format_option, no_resolve_option, no_trunc_option, quiet_option
from flota.cli.groups import Command
from flota.client import lookup
from flota.terminal.failures import fail_with
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, reads
lazy from flota.cli.arguments.object_filters import matching_tasks, task_filters
lazy from flota.cli.output import routes
lazy from flota.client.text.summaries import display_name
lazy from flota.specs.rollout.lifecycle import is_slow_to_listen
lazy from flota.specs.rollout.port_hints import port_hint
lazy from flota.specs.rollout.slots import way_back
lazy from flota.specs.routing.reverse_proxy import retry_advice
lazy from flota.specs.services.service_tasks import given_up
lazy from flota.specs.services.task_images import only_copy_warnings
lazy from flota.terminal.output.tasks import closed_published_port, hostnames, nothing_listens, print_tasks
lazy from flota.v1.control_pb2 import ListFilters, ListNodesRequest, ListTasksRequest

_FILTERS = ("id", "name", "node", "label", "desired-state")


@click.command(
    cls=Command,
    examples=[
        "flota service ps web",
        "flota service ps --filter desired-state=running --filter node=w1 web worker",
        "flota service ps --no-trunc --format '{{.Name}} {{.Error}}' web",
    ],
)
@filter_option(*_FILTERS)
@format_option
@no_resolve_option
@no_trunc_option
@click.option("--why", is_flag=True, help="Add the latest scheduling decision for each task.")
@quiet_option()
@click.argument("services", nargs=-1, required=True, metavar="SERVICE...", shell_complete=completion.services)
@reads
async def ps(
    session: Session,
    services: tuple[str, ...],
    filters: tuple[str, ...],
    form: str | None,
    no_resolve: bool,
    no_trunc: bool,
    why: bool,
    quiet: bool,
) -> None:
    """List the current and earlier tasks of services."""
    wanted = task_filters(filters, _FILTERS)
    found, failures = await lookup.each(session, lookup.service, services)
    if found:
        request = ListTasksRequest(filters=ListFilters(service_ids=[service.id for service in found]))
        answer, nodes = await session.gather(
            session.control.ListTasks(request), session.control.ListNodes(ListNodesRequest())
        )
        names = hostnames(nodes.nodes)
        tasks = await matching_tasks(session, wanted, answer.tasks, names)
        by_service = {service.id: [task for task in answer.tasks if task.service_id == service.id] for service in found}
        lost = {task.id for service in found for task in given_up(service, by_service[service.id])}
        print_tasks(tasks, names, form, quiet, no_trunc, no_resolve, why, lost)
        for service in found:
            if slow := next(filter(is_slow_to_listen, by_service[service.id]), None):
                hint = port_hint(slow, by_service[service.id])
                echo(f"{display_name(slow)}: {slow.status.error}{way_back(service)}{hint}", err=True)
        for host, problem in sorted({each for service in found for each in service.certificate_troubles.items()}):
            echo(f"no certificate for {host}: {problem}; {retry_advice(host)}", err=True)
        for warning in (line for service in found for line in only_copy_warnings(service)):
            echo(warning, err=True)
        if routed := {service.spec.annotations.name for service in found if service.spec.routes}:
            for name, line in routes.problems(await routes.listing_if_known(session, nodes.nodes)):
                if name in routed and line.startswith("route "):
                    echo(f"{name}: {line}", err=True)
        unreachable = {id: port for node in nodes.nodes for id, port in node.description.silent_ports.items()}
        closed = {id: port for node in nodes.nodes for id, port in node.description.closed_published_ports.items()}
        for task in tasks:
            if task.id in closed:
                echo(f"{display_name(task)}: {closed_published_port(closed[task.id])}", err=True)
            if task.id in unreachable:
                echo(f"{display_name(task)}: {nothing_listens(unreachable[task.id])}", err=True)
    fail_with(failures)
