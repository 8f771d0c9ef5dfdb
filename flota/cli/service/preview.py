"""`service update --dry-run`: the leader checks the update, and its changes are shown as in the plan of a stack."""

from collections.abc import Iterable

from flota.client.services import check_update
from flota.stacks.plan import plan_update
from flota.terminal.output.objects import print_object
from flota.terminal.output.screen import echo
from flota.terminal.session import Session
from flota.terminal.stacks.planning import step_data, step_lines
from flota.v1.control_pb2 import ListNetworksRequest, ListServiceStatusesRequest, UpdateServiceRequest
from flota.v1.objects_pb2 import Service


async def preview(
    session: Session, service: Service, request: UpdateServiceRequest, form: str | None, warnings: Iterable[str]
) -> None:
    """Print what the request would change. Raises the error with which the leader would refuse it."""
    control = session.control
    findings = await check_update(session, service, request, is_attempt=False)
    networks = (await control.ListNetworks(ListNetworksRequest())).networks
    statuses = (await control.ListServiceStatuses(ListServiceStatusesRequest(service_ids=[service.id]))).statuses
    step = plan_update(
        service,
        service.previous_spec if request.rollback else request.spec,
        {network.id: network.spec.annotations.name for network in networks},
        sum(status.desired_tasks for status in statuses),
    )
    for warning in (*warnings, *findings):
        session.warn(warning)
    if form:
        print_object(step_data(step), form)
    elif step.action == "same":
        echo(f"No changes: service {step.name} has these settings already.")
    else:
        echo(*step_lines(step))
