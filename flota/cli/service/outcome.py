"""Runs after a service was changed: prints the result, then waits for convergence.

Shared by the commands that change services.
"""

from collections.abc import Sequence
from typing import NamedTuple

lazy import grpc

from flota.client.errors import NotConverged
from flota.client.services import send_update, set_spec
from flota.client.session import failure_of
from flota.specs.messages.command_lines import shell_words
from flota.terminal.failures import CommandFailed
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, warn
lazy from flota.cli.service.preview import preview
lazy from flota.specs.findings import Finding
lazy from flota.specs.rollout import updates
lazy from flota.specs.rollout.slots import Slot, survey
lazy from flota.specs.services.schedules import scheduled_time_text
lazy from flota.terminal.output.objects import print_object
lazy from flota.terminal.progress.progress import wait_for
lazy from flota.terminal.progress.shortfalls import shortfalls
lazy from flota.v1.control_pb2 import ListFilters, ListTasksRequest, UpdateServiceRequest
lazy from flota.v1.objects_pb2 import Service, Task
lazy from flota.v1.specs_pb2 import ServiceSpec


class FollowOptions(NamedTuple):
    """The options for following a change."""

    detach: bool = False
    quiet: bool = False
    form: str | None = None
    # Seconds without progress after which the wait fails. None means no limit.
    stall_timeout: float | None = None
    # If set, the `change` function only validates and shows the update.
    dry_run: bool = False

    def tell(self, service: Service, shown: str, warnings: Sequence[str] = ()) -> None:
        """Print the warnings, then the service name as the user typed it, or the result formatted with the template."""
        for warning in warnings:
            warn(warning)
        if self.form:
            spec = service.spec
            details = {
                "ID": service.id,
                "Name": spec.annotations.name,
                "Replicas": spec.replicated.replicas or spec.replicated_job.total_completions,
                "Warnings": [*warnings],
            }
            print_object(details, self.form)
        else:
            echo(shown)
            if service.schedule_status.HasField("next_at") and not (self.quiet or service.spec.stopped):
                echo(f"Next run: {scheduled_time_text(service.schedule_status.next_at)}", err=True)

    async def wait(
        self,
        session: Session,
        services: Sequence[Service],
        history: Sequence[Task] = (),
        rollback_wanted: bool = False,
    ) -> None:
        """Wait until the services are stable, unless --detach is set. Raises NotConverged.

        `history` has the tasks from before the change. Their failures are ignored.
        """
        paused = list(filter(updates.is_paused, services))
        for name in (service.spec.annotations.name for service in paused):
            remedy = f"to go on, which stops old tasks: flota service resume {shell_words(name)}"
            echo(f"Warning: the update of {name} stays paused; {remedy}", err=True)
        services = [each for each in services if not updates.is_paused(each)]
        # Changing a scheduled job starts no tasks, so there is nothing to wait for.
        scheduled = [each for each in services if each.HasField("schedule_status") and not each.spec.stopped]
        services = [each for each in services if each not in scheduled]
        if not self.detach and (services or not scheduled):
            quiet = self.quiet or bool(self.form)
            await wait_for(
                session, services, quiet, history, rollback_wanted=rollback_wanted, stall_timeout=self.stall_timeout
            )
        if paused and not self.detach:
            await self._wait_for_added(session, paused, history)

    async def _wait_for_added(self, session: Session, services: Sequence[Service], history: Sequence[Task]) -> None:
        """Wait for the slots that are not in `history`. The other slots of a paused update stay as they are."""
        grown, earlier = [], set[tuple[str, int]]()
        for service in services:
            before = survey(service, (task for task in history if task.service_id == service.id), {})
            earlier |= {(service.id, slot.task.slot) for slot in before.slots}
            if len(before.slots) < before.desired:
                grown.append(service)

        def is_added(slot: Slot) -> bool:
            return (slot.task.service_id, slot.task.slot) not in earlier

        ids = [service.id for service in grown]
        if messages := await shortfalls(session, ids, is_added, stall_timeout=self.stall_timeout, warns_of_ports=True):
            raise NotConverged([*messages, *(line for service in grown for line in updates.advice(service))])

    async def history(self, session: Session, *service_ids: str) -> list[Task]:
        """Return the tasks that exist before a change, so that their failures can be ignored. Empty with --detach."""
        if self.detach:
            return []
        request = ListTasksRequest(filters=ListFilters(service_ids=service_ids))
        return list((await session.control.ListTasks(request)).tasks)


async def change(
    session: Session,
    service: Service,
    request: UpdateServiceRequest,
    shown: str,
    options: FollowOptions,
    warnings: Sequence[str] = (),
    rollback_wanted: bool = False,
) -> None:
    """Update one service, print the result, wait."""
    if options.dry_run:
        await preview(session, service, request, options.form, warnings)
        return
    history = await options.history(session, service.id)
    findings = list(warnings)
    answer = await send_update(session, service, request, findings.append)
    options.tell(answer.service, shown, findings)
    # A rollback to a version that must still pass its pre-update stages (`gate`), such as a canary, counts as an
    # update. It can itself be rolled back.
    await options.wait(session, [answer.service], history, rollback_wanted and not answer.service.gate.stage)


async def change_each(
    session: Session, changes: Sequence[tuple[Service, ServiceSpec | None, str]], options: FollowOptions
) -> None:
    """Change services one after the other, print a line for each, then wait for all.

    Each change is (service, new spec or None, line to print). The first refused change stops the loop. CommandFailed is
    then raised after waiting for the services that were already changed.
    """
    history = await options.history(session, *(service.id for service, _, _ in changes))
    changed, failed = [], ""
    for service, spec, shown in changes:
        findings: list[str] = []
        if spec is not None:
            try:
                service = await set_spec(session, service, spec, findings.append)
            except grpc.aio.AioRpcError as error:
                failed = f"{service.spec.annotations.name}: {failure_of(error, session.host)}"
                break
            changed.append(service)
        if len(changes) > 1:
            findings = [Finding.of(text).but(service=service.spec.annotations.name) for text in findings]
        options.tell(service, shown, findings)
    await options.wait(session, changed, history)
    if failed:
        raise CommandFailed(failed)
