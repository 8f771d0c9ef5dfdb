"""The course of `stack deploy --take-over`: check, plan, ask, execute, and report."""

import asyncio
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass

import click

from flota.admin.take_over import report, steps, terminal
from flota.admin.take_over.clients import ClientWatch
from flota.admin.take_over.docker import connect_docker
from flota.admin.take_over.facts import Facts
from flota.admin.take_over.host import local_node
from flota.admin.take_over.journal import Journal, Journals, Phase
from flota.admin.take_over.machine import RealMachine
from flota.admin.take_over.plan import Plan, constrain_services, make_plan, mark_services, stop_command
from flota.admin.take_over.review import review
from flota.admin.take_over.survey import survey
from flota.client.errors import NotConverged
from flota.client.stacks.reporting import Options
from flota.client.waiting import Display
from flota.specs.findings import (
    DATA_FOLDER_NOT_COPIED,
    EXTERNAL_VOLUME_MISSING,
    PORT_HELD_BY_DOCKER,
    Finding,
    Severity,
    at_least,
)
from flota.stacks.model import Stack
from flota.terminal import failures
from flota.terminal.failures import INTERRUPTED, CommandFailed
from flota.terminal.output.screen import echo
from flota.terminal.progress.progress import PlainDisplay
from flota.terminal.session import Session
from flota.terminal.stacks.planning import CHANGES
from flota.terminal.stacks.reporting import Printer

_COMMAND = "--take-over"
# The plan itself shows which volumes start empty, and which ports another project holds.
_RESOLVED = (DATA_FOLDER_NOT_COPIED, EXTERNAL_VOLUME_MISSING, PORT_HELD_BY_DOCKER)


@dataclass(frozen=True)
class Flags:
    """The flags of `stack deploy` that `Options` lacks."""

    files: Sequence[str]
    dry_run: bool
    yes: bool
    building: bool
    shipping: bool
    quiet: bool


class _Printer(Printer):
    """Omits the findings that a take-over resolves."""

    def warn(self, text: str) -> None:
        if Finding.of(text).code not in _RESOLVED:
            super().warn(text)

    def display(self, several: bool) -> Display | None:
        # A display that redraws itself would fill the log after a hang-up.
        return None if self._quiet else PlainDisplay(several)


async def take_over(session: Session, stack: Stack, options: Options, flags: Flags) -> None:
    """Take over the Compose project that has the stack's name. Raises ClientError."""
    info = await local_node(session, _COMMAND)
    journals = Journals(info.state_directory)
    with nullcontext() if flags.dry_run else journals.locked(stack.name):
        async with connect_docker() as docker:
            facts = await survey(session, docker, journals, stack, flags.files, info.node_id)
            if facts.is_deployed and facts.journal is not None and facts.journal.phase is Phase.DONE:
                _report_earlier_success(facts, facts.journal)
                return
            machine = RealMachine(
                session,
                docker,
                journals,
                project=stack.name,
                plan=_plan(facts, flags),
                options=options,
                printer=_printer(stack, flags),
                clients=ClientWatch(session, stack, info.node_id),
                shipping=flags.shipping,
                quiet=flags.quiet,
            )
            await review(machine, is_attempt=not flags.dry_run)
            if flags.dry_run:
                raise click.exceptions.Exit(CHANGES)
            if not flags.yes:
                terminal.ask(_COMMAND, "Take the project over? It is down during the last copy and the deploy.")
            terminal.outlive_terminal(journals.log_of(stack.name))
            await _execute(machine)
    echo(f"Stack {stack.name} now runs in flota. Docker's containers are stopped, and its volumes are unchanged.")
    echo(*report.ending_lines(stack.name, machine.plan.journal))


def _plan(facts: Facts, flags: Flags) -> Plan:
    """Make the plan, and adapt the stack to it."""
    _keep_dockers_images(facts, flags)
    # The take-over fills these volumes, so --ship-files need not insist that they exist.
    facts.stack.local_data = {}
    plan = make_plan(facts)
    constrain_services(plan)
    mark_services(plan)
    return plan


def _printer(stack: Stack, flags: Flags) -> Printer:
    """Return a printer that does not repeat the warnings about the files."""
    printer = _Printer(flags.quiet)
    printer.warned.update(at_least(Severity.WARNING, stack.warnings))
    return printer


def _report_earlier_success(facts: Facts, journal: Journal) -> None:
    name = facts.stack.name
    if running := [container for container in facts.own if container.is_running]:
        raise CommandFailed(
            f"stack {name} was taken over before, but Docker runs it too. To keep flota's data: "
            f"{stop_command(running)}; to keep Docker's: {report.hand_back_command(name, '--data', 'docker')}"
        )
    echo(f"Nothing changed: stack {name} was taken over before. To update it, deploy without --take-over.")
    if any(container.has_run_since(journal.containers) for container in facts.own):
        echo("Docker has run the project since, so keep its volumes: they may hold data that flota lacks.")
        journal.docker_volumes = []
    echo(*report.ending_lines(name, journal))


def _keep_dockers_images(facts: Facts, flags: Flags) -> None:
    """Drop the stack's builds if Docker has their results, unless the user asks for new ones."""
    stack = facts.stack
    built = [spec.annotations.name for spec in stack.services if stack.build_of(spec) is not None]
    if not flags.building and all(name in facts.images for name in built):
        stack.builds = []


async def _execute(machine: RealMachine) -> None:
    """Run the steps. After a failure, say who serves now, and how the user can go on."""
    plan = machine.plan
    journal = plan.journal
    try:
        async with machine.clients.watching(is_first_deploy=not plan.only_deploys):
            await steps.take_over(plan, machine)
    except (Exception, asyncio.CancelledError) as error:
        if journal.phase is Phase.COPYING:
            _report_return(machine.project, journal)
            # The advice is about a stack that has been removed.
            if isinstance(error, NotConverged):
                raise CommandFailed(error.diagnostic, log=error.log) from None
            raise
        # The ways on come last, where the user looks for them.
        status = INTERRUPTED if isinstance(error, asyncio.CancelledError) else failures.report(error)
        echo(*report.failure_lines(machine.project, journal), err=True)
        raise click.exceptions.Exit(status) from None


def _report_return(project: str, journal: Journal) -> None:
    if not journal.containers:
        return
    echo(f"Docker runs {project} as before.", err=True)
    if journal.used:
        echo(f"What flota's services have written is only in flota's {', '.join(journal.used)}.", err=True)
