"""Reads the release of a stack, and promotes or aborts it."""

from flota.client.session import Session
from flota.client.stacks.inventory import services_of
from flota.client.stacks.progress import RunWatcher
from flota.client.stacks.reporting import Reporter
from flota.specs.findings import Finding
from flota.specs.stacks.stack_releases import has_way_back, is_active, no_way_back
from flota.stacks.plan import DeployPlan
from flota.v1.stack_pb2 import DecideReleaseRequest, GetStackRequest, PlanStackAbortRequest, Release


async def release_of(session: Session, name: str) -> Release:
    """The newest release of a stack; empty if the managers know none."""
    return (await session.control.GetStack(GetStackRequest(name=name))).release


async def abort_findings(session: Session, name: str) -> list[Finding]:
    """Return a warning if an abort of the stack's release would roll nothing back."""
    release, services = await release_of(session, name), await services_of(session, name)
    is_futile = is_active(release) and not has_way_back(release, (service.id for service in services))
    return [no_way_back(name)] if is_futile else []


async def plan_abort(session: Session, name: str) -> DeployPlan:
    """Return what an abort of the stack's release would restore, remove and leave."""
    return DeployPlan.from_message(name, (await session.control.PlanStackAbort(PlanStackAbortRequest(name=name))).plan)


async def decide(session: Session, name: str, reporter: Reporter, *, aborts: bool, detach: bool = False) -> None:
    """Promote or abort the release, and wait for the result unless detached. Raises the same errors as a deploy."""
    findings = await abort_findings(session, name) if aborts else []
    answer = await session.control.DecideRelease(DecideReleaseRequest(name=name, abort=aborts))
    reporter.warn_all(findings)
    reporter.accepted = True
    if not detach:
        await RunWatcher(session, answer.run_id, reporter, answer.known_events, wants_rollback=aborts).run()
