"""The course of `stack hand-back`: check, plan, ask, execute, and report."""

import asyncio
from contextlib import nullcontext

import click

from flota.admin.take_over import terminal
from flota.admin.take_over.docker import connect_docker
from flota.admin.take_over.hand_back import steps
from flota.admin.take_over.hand_back.facts import Facts
from flota.admin.take_over.hand_back.machine import RealMachine
from flota.admin.take_over.hand_back.plan import Plan, Side, has_work, make_plan, not_running
from flota.admin.take_over.hand_back.plan_text import ending_lines, plan_document, plan_lines
from flota.admin.take_over.hand_back.survey import survey
from flota.admin.take_over.host import local_node
from flota.admin.take_over.journal import Journal, Journals
from flota.specs.messages.command_lines import shell_words
from flota.terminal.failures import CommandFailed, fail_with
from flota.terminal.output.objects import print_object
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, warn
from flota.terminal.stacks.planning import CHANGES

_COMMAND = "stack hand-back"
# A program that cannot use its data or settings usually ends within this time.
_SETTLE_SECONDS = 2.0


async def hand_back(
    session: Session, project: str, data: Side | None, *, dry_run: bool, form: str | None, yes: bool
) -> None:
    """Return a project that was taken over on this machine to its Docker. Raises ClientError."""
    info = await local_node(session, _COMMAND)
    journals = Journals(info.state_directory)
    if project not in (known := journals.stacks()):
        raise CommandFailed(
            f"no project {project!r} was taken over on this machine; these were: {', '.join(known) or 'none'}"
        )
    with nullcontext() if dry_run else journals.locked(project):
        async with connect_docker() as docker:
            journal = journals.read(project) or Journal()
            shared = journals.volumes_of_others(project)
            returned = journals.volumes_handed_back(project)
            facts = Facts(project, journal, await docker.containers(), shared, returned, node_id=info.node_id)
            await survey(session, docker, facts)
            plan = make_plan(facts, data)
            if not has_work(facts):
                for warning in plan.warnings:
                    warn(warning)
                if form:
                    print_object(plan_document(plan), form)
                else:
                    echo(f"Nothing changed: Docker has {project} already.")
                return
            _review(plan, dry_run=dry_run, form=form, yes=yes)
            terminal.outlive_terminal(journals.log_of(project))
            try:
                await steps.hand_back(plan, RealMachine(session, docker, journals, project, plan))
            except BaseException:
                _report_unfinished(project, journal)
                raise
            await asyncio.sleep(_SETTLE_SECONDS)
            facts.containers = await docker.containers()
    _report_end(plan)


def _review(plan: Plan, *, dry_run: bool, form: str | None, yes: bool) -> None:
    """Show the plan, and return if it is to be executed. Raises CommandFailed, or click's Exit after a dry run."""
    if form:
        print_object(plan_document(plan), form)
    else:
        echo(*plan_lines(plan))
    for warning in plan.warnings:
        warn(warning)
    fail_with(plan.refusals)
    if dry_run:
        raise click.exceptions.Exit(CHANGES)
    if not yes:
        terminal.ask(_COMMAND, "Hand the project back? It is down during the last copy.")


def _report_unfinished(project: str, journal: Journal) -> None:
    if not journal.is_unfinished:
        echo(f"The hand-back of {project} has changed neither the stack nor Docker's data.", err=True)
        return
    echo(f"The hand-back of {project} is unfinished: the same command continues it.", err=True)
    if journal.is_in_flota:
        echo("flota's volumes are unchanged. To serve from them meanwhile, deploy the stack again.", err=True)


def _report_end(plan: Plan) -> None:
    """Say who serves now. Raises CommandFailed if a container has failed since its start."""
    facts = plan.facts
    echo(f"Disable the jobs that deploy {facts.project} to flota: while Docker is stopped, they would serve old data.")
    fail_with(
        f"Docker has the data of {facts.project}, but {name} has failed since its start: "
        f"see docker logs {shell_words(name)}"
        for name in not_running(facts)
    )
    echo(*ending_lines(plan))
