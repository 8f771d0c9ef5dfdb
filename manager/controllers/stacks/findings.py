"""The findings of a deploy or rollback: each with its line in the files, and without the notes of earlier deploys."""

import asyncio
import hashlib
from collections.abc import Iterable

from flota.manager.controllers.stacks import new_folders
from flota.manager.controllers.stacks.planning import Planned
from flota.manager.controllers.stacks.rotations import of_versions
from flota.manager.controllers.stacks.scheduled_jobs import unexpected_runs
from flota.manager.findings.secrets import withdrawn_certificates
from flota.manager.findings.services import of_changes
from flota.manager.operations import Operation
from flota.manager.operations.admission.change import Change, changes_in
from flota.manager.operations.images.registry_logins import ignored_login
from flota.manager.store import Store, Transaction
from flota.specs.findings import IMAGE_GOES_BACK, POLLED_IMAGE_TAKEN_BACK, Finding, Severity, by_severity
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.stack_pb2 import Stack

_MAX_REMEMBERED = 500
# The run's log must fit in one Raft entry.
_MAX_FINDINGS = 100


async def of_deploy(store: Store, tx: Transaction, op: Operation, planned: Planned) -> list[Finding]:
    """Check a plan that has been applied to the trial `tx`."""
    forecast = await of_changes(tx, op, await asyncio.to_thread(_all_services, tx, planned), is_deploy=True)
    stack = planned.stack
    # The nodes lack these paths only until the deploy is accepted.
    forecast = [*(one for one in forecast if one.item not in stack.new_folders), *new_folders.notes(stack)]
    shown = set((tx.stacks.by_name(stack.name) or Stack()).shown_notes)
    rotated = [*await of_versions(store, tx, planned.plan, planned.state), *withdrawn_certificates(store, tx)]
    located = map(stack.located, (*forecast, *await _of_kept_logins(tx, planned)))
    runs = await asyncio.to_thread(list, unexpected_runs(planned))
    findings = by_severity([*planned.warnings, *rotated, *runs, *located, *stack.notes])
    new = [finding for finding in findings if finding.severity > Severity.NOTE or _digest(finding) not in shown]
    return limited(new)


def _all_services(tx: Transaction, planned: Planned) -> list[Change]:
    changes = {name: Change(service, service) for name, service in planned.state.services.items()}
    return list((changes | {change.name: change for change in changes_in(tx)}).values())


async def _of_kept_logins(tx: Transaction, planned: Planned) -> list[Finding]:
    """Name the services that keep their login, although the deploy asks for another."""
    findings = []
    for step in planned.plan.steps:
        if not isinstance(step.spec, ServiceSpec) or not step.spec.task.container.registry_auth:
            continue
        if (service := tx.services.by_name(step.name)) is not None:
            findings += [finding.but(service=step.name) for finding in ignored_login(step.spec, service.spec)]
        await asyncio.sleep(0)
    return findings


def limited(findings: list[Finding]) -> list[Finding]:
    """Return as many findings as a run can log, and a count of the others."""
    if len(findings) <= _MAX_FINDINGS:
        return findings
    omitted = findings[_MAX_FINDINGS:]
    return [*findings[:_MAX_FINDINGS], Finding(f"{len(omitted)} more findings are not shown", omitted[0].severity)]


def remember_notes(stack: Stack, findings: Iterable[Finding]) -> None:
    """Record in `stack` that a deploy has shown these findings. Every rollback names the images that it takes back."""
    notes = (finding for finding in findings if finding.severity == Severity.NOTE)
    new = (_digest(note) for note in notes if note.code not in (IMAGE_GOES_BACK, POLLED_IMAGE_TAKEN_BACK))
    stack.shown_notes[:] = [*stack.shown_notes, *new][-_MAX_REMEMBERED:]


def _digest(note: Finding) -> bytes:
    # A note stays the same when its line moves.
    return hashlib.sha256(note.but(file="").encode()).digest()[:8]
