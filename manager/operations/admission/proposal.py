"""What an admission rule gets, how it is declared, and how it refuses."""

from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from enum import Flag, auto
from functools import wraps

from flota.manager.operations.admission.change import Change
from flota.manager.operations.operation import Operation
from flota.manager.store import Transaction
from flota.rpc.errors import FailedPrecondition
from flota.specs.messages.diagnostics import Wording
from flota.stacks.lost_writers import LostWriters
from flota.stacks.model import Stack, StackState
from flota.stacks.plan import DeployPlan
from flota.stacks.unapplied import LastRevisions
from flota.v1.objects_pb2 import Service
from flota.v1.stack_pb2 import StoredRevision
from flota.v1.types_pb2 import Version


class Intent(Flag):
    """Why a change is made. A change has one intent, and a rule holds for several."""

    USER_EDIT = auto()
    # The leader gives a service the new digest of its followed tag.
    IMAGE_POLL = auto()
    EDIT = USER_EDIT | IMAGE_POLL
    # A stack's files or commit, or the stack's removal.
    DEPLOY = auto()
    # `docker stack deploy`, which sends one service at a time.
    DOCKER = auto()
    # The service replaces one of Docker's.
    MIGRATION = auto()
    # A service returns to one of its versions.
    SERVICE_ROLLBACK = auto()
    # That version has yet to pass its release command or canary, so it is written as an update.
    GATED_ROLLBACK = auto()
    # A failed or aborted release restores its services.
    RELEASE_ROLLBACK = auto()
    # A stack returns to a revision.
    STACK_ROLLBACK = auto()
    # The plan with which a followed stack undoes a failed commit or drift. Its writes are those of a STACK_ROLLBACK.
    GIT_ROLLBACK = auto()
    ROLLBACK = SERVICE_ROLLBACK | GATED_ROLLBACK | RELEASE_ROLLBACK | STACK_ROLLBACK | GIT_ROLLBACK
    # The orchestrator's rollback. The rights and signatures for its target were checked when the update began.
    FAILED_UPDATE = auto()


@dataclass(frozen=True)
class Origin:
    """Where a service's spec comes from: the intent, and what the sender knows besides the spec."""

    intent: Intent = Intent.USER_EDIT
    # The spec as a client of Docker's API sent it.
    as_given: bytes = b""
    # As in UpdateServiceRequest.
    explicit_monitors: Collection[str] = ()
    # The names of the services that the deploy's file is known to have.
    deployed: Collection[str] = ()
    # The spec has run before, so its release command does not run again, and it waits for no job.
    has_passed: bool = False
    # The running commit of a followed stack overwrites changes by hand.
    undoes_drift: bool = False
    # As UpdateServiceRequest.renew_anon_volumes.
    renews_volumes: bool = False

    @property
    def is_stack(self) -> bool:
        """Whether the leader deploys or rolls back a stack. Only a stack can turn a service into a job."""
        return self.intent in Intent.DEPLOY | Intent.STACK_ROLLBACK

    @property
    def rejects_version(self) -> bool:
        """Whether the present version is rejected, so that no poll may bring its digest back."""
        return self.intent in Intent.ROLLBACK and not self.undoes_drift


@dataclass(frozen=True)
class Files:
    """A stack's files, and what they are compared with."""

    stack: Stack
    state: StackState
    # The newest is first.
    revisions: Sequence[StoredRevision]
    last: LastRevisions


@dataclass(frozen=True)
class Proposal:
    """The whole change that the rules of one stage judge. In the stages after SERVICE, `tx` has its writes."""

    tx: Transaction
    op: Operation
    origin: Origin
    changes: Sequence[Change] = ()
    # The version of the service on which an update is based. None accepts any.
    version: Version | None = None
    # The stack's services that the deploy's file has lost.
    lost: LostWriters = field(default_factory=LostWriters)
    # Set in the stage FILES.
    files: Files | None = None
    # Set in the stage PLAN, if the leader has planned the change: the plan, and the stack's objects before it.
    plan: tuple[DeployPlan, StackState] | None = None
    # Set with `plan`.
    stack: Stack | None = None
    warnings: list[str] = field(default_factory=list)


class ServiceRefused(FailedPrecondition):
    """A rule that judges several services together refuses one of them."""

    @classmethod
    def of(cls, service: Service, why: Wording) -> ServiceRefused:
        name = service.spec.annotations.name
        return cls(f"service {name}: " + why, names={"changed_kind": "service", "changed_name": name})


class ShownInPlan(FailedPrecondition):
    """A refusal that leaves the plan readable. The stage's other rules still run, and all reasons are reported."""


# A rule's check yields after each step, so that the leader's loop can run. It yields what must be awaited, or None.
type Check = Callable[[Proposal], Iterator[Awaitable[None] | None]]


def each_written(check: Callable[[Proposal, Service | None, Service], None]) -> Check:
    """Declare a check of each service that is created or updated. It gets the service before and after."""

    @wraps(check)
    def steps(proposal: Proposal) -> Iterator[None]:
        for before, after in proposal.changes:
            if after is not None:
                check(proposal, before, after)
                yield

    return steps


def each_removed(check: Callable[[Proposal, Service], None]) -> Check:
    """Declare a check of each service that is removed."""

    @wraps(check)
    def steps(proposal: Proposal) -> Iterator[None]:
        for before, after in proposal.changes:
            if before is not None and after is None:
                check(proposal, before)
                yield

    return steps


def whole(check: Callable[[Proposal], Awaitable[None] | None]) -> Check:
    """Declare a check of the whole change. It may be a coroutine only in the stages FILES, PLAN and DRY_RUN."""

    @wraps(check)
    def steps(proposal: Proposal) -> Iterator[Awaitable[None] | None]:
        yield check(proposal)

    return steps
