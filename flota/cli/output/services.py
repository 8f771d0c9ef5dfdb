"""The table of services: `service ls`, `stack services`. Columns and words are Docker's."""

from collections.abc import Iterable, Mapping

from flota.client.text.formatting import natural, short_id, short_image
from flota.client.text.summaries import mode_words, ports_text
from flota.specs.services.service_tasks import is_asleep, is_scheduled
from flota.terminal.output.tables import Column, print_rows
from flota.v1.control_pb2 import ServiceStatus
from flota.v1.objects_pb2 import Service
lazy from flota.specs.services.schedules import last_result, result_text, scheduled_time_text

COLUMNS = (
    Column("ID", "ID"),
    Column("Name", "NAME"),
    Column("Mode", "MODE"),
    Column("Replicas", "REPLICAS"),
    Column("Image", "IMAGE"),
    Column("Ports", "PORTS"),
)
# The table has these columns only if a listed service has a schedule. Other formats always have the fields.
_RUN_COLUMNS = (Column("NextRun", "NEXT RUN"), Column("LastResult", "LAST RESULT"))


def print_services(
    services: Iterable[Service],
    statuses: Mapping[str, ServiceStatus],
    form: str | None = None,
    quiet: bool = False,
    no_trunc: bool = False,
) -> None:
    """Print `services`, sorted by name; `statuses` are by service id. Raises BadFlag for a bad template."""
    ordered = sorted(services, key=lambda service: natural(service.spec.annotations.name))
    rows = [_row(service, statuses.get(service.id, ServiceStatus()), no_trunc) | _runs(service) for service in ordered]
    columns = (*COLUMNS, *_RUN_COLUMNS) if any(map(is_scheduled, ordered)) else COLUMNS
    print_rows(columns, rows, form, quiet, dict(_RUN_COLUMNS))


def _runs(service: Service) -> dict[str, str]:
    status = service.schedule_status
    last = last_result(status) if status.history else None
    return {
        "NextRun": scheduled_time_text(status.next_at) if status.HasField("next_at") else "",
        "LastResult": result_text(last) if last is not None else "",
    }


def _row(service: Service, status: ServiceStatus, no_trunc: bool) -> dict[str, str]:
    return {
        "ID": short_id(service.id, no_trunc),
        "Name": service.spec.annotations.name,
        "Mode": mode_words(service),
        "Replicas": replicas(service, status),
        "Image": short_image(service.spec.task.container.image, no_trunc),
        "Ports": ports_text(service.endpoint.ports),
    }


def replicas(service: Service, status: ServiceStatus) -> str:
    """Return the REPLICAS cell: "3/3", plus any per-node maximum, given-up tasks or job progress."""
    text = f"{status.running_tasks}/{status.desired_tasks}"
    mode = service.spec.WhichOneof("mode")
    if is_scheduled(service):
        active = "waiting" if status.waits_for_failed_job and not status.running_tasks else "running"
        activity = active if service.schedule_status.HasField("active") else "scheduled"
        return f"{text} ({'stopped' if service.spec.stopped else activity})"
    if mode == "replicated_job":
        return f"{text} ({status.completed_tasks}/{service.spec.replicated_job.total_completions} completed)"
    if mode == "global_job":
        return f"{text} ({status.completed_tasks}/{status.desired_tasks + status.completed_tasks} completed)"
    if service.spec.stopped:
        return f"{text} (stopped)"
    if is_asleep(service):
        return f"{text} (asleep)"
    most = service.spec.task.placement.max_replicas
    notes = [f"max {most} per node"] if most else []
    if status.completed_tasks:
        notes.append(f"{status.completed_tasks} completed")
    if status.unknown_tasks:
        notes.append(f"{status.unknown_tasks} unknown")
    if status.given_up_tasks:
        notes.append(f"{status.given_up_tasks} given up")
    return f"{text} ({', '.join(notes)})" if notes else text
