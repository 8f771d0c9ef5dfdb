"""`flota service run` and `runs`: start a run of a scheduled job, list its runs, show their logs."""

from collections.abc import Sequence

import click

from flota.base.wall_time import wall_time
from flota.cli import completion
from flota.cli.arguments.filters import Filters
from flota.cli.arguments.options import format_option, quiet_option, row_filter_option, wait_limit_option
from flota.cli.groups import Command
from flota.client import lookup
from flota.client.text.formatting import since
from flota.specs.messages.command_lines import shell_words
from flota.terminal.failures import FAILED, CommandFailed
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.cli.arguments.log_options import LogFlags
lazy from flota.cli.streams.log_actions import show_logs
lazy from flota.client.runs import tasks_of_run, wait_for_run
lazy from flota.specs.services.schedules import all_runs, duration_text, result_text, run_name, state_word
lazy from flota.terminal.interrupts import wait_limit
lazy from flota.terminal.output.tables import Column, print_rows
lazy from flota.v1.control_pb2 import RunServiceRequest
lazy from flota.v1.objects_pb2 import Service, Task
lazy from flota.v1.schedules_pb2 import JobRun

# The exit status that timeout(1) uses.
TIMED_OUT = 124


@click.command(cls=Command, examples=["flota service run report", "flota service run --detach report"])
@click.option("-d", "--detach", is_flag=True, help="Print the name of the run, and do not wait for it.")
@quiet_option("Do not show the run's output.")
@wait_limit_option
@click.argument("service", shell_complete=completion.services)
@with_session
async def run(session: Session, service: str, detach: bool, quiet: bool, limit: float | None) -> None:
    """Run the scheduled job SERVICE now, wait for it to finish, show its output and exit with its status.

    The status is 124 for a run that reached its time limit. The run continues if this command is interrupted.
    """
    found = await lookup.service(session, service)
    started = (await session.control.RunService(RunServiceRequest(service_id=found.id))).service
    name = run_name(started.schedule_status.active)
    if detach:
        echo(name)
        return
    if not quiet:
        echo(f"Run {name} of {service} has started", err=True)
    async with wait_limit(limit, f"run {name} of {service}", f"flota service runs {shell_words(service)}"):
        result = await wait_for_run(session, started)
    if not quiet and (tasks := await tasks_of_run(session, found.id, result)):
        await _show_logs(session, tasks)
    if result.state != JobRun.STATE_SUCCEEDED:
        status = result.exit_code if 0 < result.exit_code < 256 else FAILED
        text = f"run {name} of {service} {state_word(result)}: {result.message}"
        raise CommandFailed(text, TIMED_OUT if result.state == JobRun.STATE_TIMED_OUT else status)


@click.command(
    cls=Command,
    examples=[
        "flota service runs report",
        "flota service runs --logs last report",
        "flota service runs --logs 2027-03-28T01:00:00Z report",
    ],
)
@click.option(
    "--logs",
    "logs_of",
    metavar="RUN",
    help="Show the output of this run; last = the newest that started.",
    shell_complete=completion.runs,
)
@row_filter_option("run", "state")
@format_option
@quiet_option("Print only the names of the runs.")
@click.argument("service", shell_complete=completion.services)
@with_session
async def runs(
    session: Session, service: str, logs_of: str | None, form: str | None, quiet: bool, filters: Filters
) -> None:
    """List the runs of the scheduled job SERVICE, newest first, and the scheduled times that had no run."""
    found = await lookup.service(session, service)
    if not found.HasField("schedule_status"):
        raise CommandFailed(f"service {service} has no schedule; its tasks: flota service ps {shell_words(service)}")
    known = all_runs(found.schedule_status)
    if logs_of is not None:
        await _show_logs(session, await _tasks_named(session, found, known, logs_of))
        return
    columns = [Column(field, field.upper()) for field in ("Run", "Started", "Duration", "Result", "Reason")]
    print_rows(
        columns, filters.rows(map(_row, known)), form, quiet, {"State": "STATE", "ExitCode": "EXIT CODE"}, key="Run"
    )


def _row(run: JobRun) -> dict[str, object]:
    return {
        "Run": run_name(run),
        "Started": since(run.started_at) if run.HasField("started_at") else "",
        "Duration": duration_text(run, wall_time()),
        "Result": result_text(run),
        "Reason": run.message,
        "State": state_word(run),
        "ExitCode": run.exit_code,
    }


async def _tasks_named(session: Session, service: Service, known: Sequence[JobRun], wanted: str) -> list[Task]:
    name = service.spec.annotations.name
    started = [run for run in known if run.HasField("started_at") and wanted in ("last", run_name(run))]
    if not started:
        raise CommandFailed(
            f"service {name} has no run {wanted!r} that started; its runs: flota service runs {shell_words(name)}"
        )
    run = max(started, key=lambda run: run.iteration)
    if tasks := await tasks_of_run(session, service.id, run):
        return tasks
    raise CommandFailed(
        f"run {run_name(run)} of {name} has no tasks: older ones are removed, see swarm update --task-history-limit"
    )


async def _show_logs(session: Session, tasks: Sequence[Task]) -> None:
    await show_logs(session, LogFlags(raw=len(tasks) == 1), tasks=tasks)
