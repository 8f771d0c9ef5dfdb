"""The options of a deploy, and the receiver of its progress."""

import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from flota.client.stacks.inventory import tasks_of
from flota.specs.findings import Finding, Severity, grouped
from flota.specs.messages.diagnostics import read_field
from flota.v1.stack_pb2 import StackEvent
lazy from flota.client.session import Session
lazy from flota.client.waiting import Display, Waiter
lazy from flota.stacks.changes import goal_of
lazy from flota.v1.objects_pb2 import Service


@dataclass(frozen=True)
class Options:
    """The flags of `stack deploy`."""

    prune: bool = False
    # always, changed or never
    resolve_image: str = "always"
    with_registry_auth: bool = False
    detach: bool = False
    # A wait fails after this many seconds without progress; None = never.
    stall_timeout: float | None = 600.0
    # The stack's origin, as recorded in its history.
    source: str = ""
    # The digest of the plan that the user reviewed. Any other plan is refused.
    plan_digest: str = ""
    # rollback or hold; empty = roll back if the service that failed was rolled back.
    on_failure: str = ""
    # Whether a new service gets the stack's login for its registry. The dashboard has no login of its own to send.
    inherits_logins: bool = False
    # Whether the deploy succeeds although a registry has failed, because a person has read that warning in the plan.
    accepts_present_images: bool = False


class Reporter:
    """Receives the progress of one run. Subclasses override `say`, `warn` and `display`; this class shows nothing."""

    def __init__(self) -> None:
        # When the command began, by time.monotonic. It decides the order of deploys that wait for the stack.
        self.began_at = time.monotonic()
        # The leader has accepted the run, and continues it even without this client.
        self.accepted = False
        # The services that are not deployed yet.
        self.pending: list[str] = []
        # True once all service changes are applied and the run is waiting for convergence.
        self.converging = False
        self.changed = False
        # A line for each object that could not be removed.
        self.not_removed: list[str] = []
        # The warnings that the user has seen.
        self.warned: set[str] = set()

    def say(self, text: str) -> None:
        """Report a change."""

    def warn(self, text: str) -> None:
        """Report a warning."""

    def warn_once(self, text: str) -> None:
        """Report a warning, unless the user has seen it."""
        if text not in self.warned:
            self.warned.add(text)
            self.warn(text)

    def warn_all(self, findings: Sequence[Finding]) -> None:
        """Report findings that arrive together."""
        for finding in findings:
            self.warn_once(finding)

    def display(self, several: bool) -> Display | None:
        """A display for the tasks' progress during a wait, for one or several services; None for a quiet wait."""
        return None

    def report(self, event: StackEvent) -> Display | None:
        """Report an entry of the run's log. If the entry starts a wait, return the display for that wait."""
        self.changed = self.changed or bool(event.counts_as)
        match event.kind:
            case StackEvent.KIND_WARNING:
                has_parts = event.HasField("finding")
                self.warn_once(Finding.from_message(event.finding) if has_parts else Finding(read_field(event, "text")))
            case StackEvent.KIND_NOT_REMOVED:
                self.not_removed.append(event.text)
            case StackEvent.KIND_WAIT_FOR_DEPENDENCIES:
                if (display := self.display(True)) is not None:
                    self.say(event.text)
                return display
            case StackEvent.KIND_WAIT_FOR_CONVERGENCE:
                self.converging = True
                return self.display(len(event.waits_for) > 1) if event.waits_for else None
            case _:
                self.say(Finding(read_field(event, "text"), Severity.NOTE))
        return None


class GroupingReporter(Reporter):
    """A reporter for people, which shows findings of one kind as one."""

    def warn_all(self, findings: Sequence[Finding]) -> None:
        super().warn_all(grouped(finding for finding in findings if finding not in self.warned))
        self.warned.update(findings)


class SessionReporter(Reporter):
    """Passes warnings to the session, and shows nothing else."""

    def __init__(self, session: Session) -> None:
        super().__init__()
        self._session = session

    def warn(self, text: str) -> None:
        self._session.warn(text)


async def wait_for(
    session: Session,
    event: StackEvent,
    services: Sequence[Service],
    created: Collection[str],
    display: Display,
    warn: Callable[[str], None],
) -> None:
    """Show the wait that `event` starts. For the services in `created`, failures from before the wait count too."""
    goals = None
    if event.kind == StackEvent.KIND_WAIT_FOR_DEPENDENCIES:
        goals = {id: goal_of(dependency) for id, dependency in event.waits_for.items()}
    waiter = Waiter(session, services, display, goals=goals, stall_timeout=None)
    waiter.history(await tasks_of(session, [service.id for service in services if service.id not in created]))
    await waiter.run(warn)
