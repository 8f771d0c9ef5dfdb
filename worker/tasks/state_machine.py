"""The state machine of a task on its node, as a table: state, work to do, next state. No I/O.

    ASSIGNED → ACCEPTED → PREPARING → READY ┊ → STARTING → RUNNING → COMPLETE
                             │              ┊      │          │
                         REJECTED           ┊    FAILED     FAILED         SHUTDOWN from any state, on request

At ┊ it waits until the desired state is RUNNING. A task that fails before STARTING is REJECTED, later FAILED; after a
temporary fault the step is retried. Semantics: SwarmKit's agent/exec/controller.go and design/task_model.md.
"""

from dataclasses import dataclass
from enum import Enum, auto

from flota.specs.messages.diagnostics import Wording
from flota.v1.types_pb2 import TaskState, TaskStatus
from flota.worker.runtime.container import Exit

type State = TaskState.ValueType
type Cause = TaskStatus.Cause.ValueType

ASSIGNED, ACCEPTED, PREPARING = (
    TaskState.TASK_STATE_ASSIGNED, TaskState.TASK_STATE_ACCEPTED, TaskState.TASK_STATE_PREPARING,
)  # fmt: skip
READY, STARTING, RUNNING = (
    TaskState.TASK_STATE_READY, TaskState.TASK_STATE_STARTING, TaskState.TASK_STATE_RUNNING,
)  # fmt: skip
COMPLETE, SHUTDOWN = TaskState.TASK_STATE_COMPLETE, TaskState.TASK_STATE_SHUTDOWN
FAILED, REJECTED = TaskState.TASK_STATE_FAILED, TaskState.TASK_STATE_REJECTED

# The desired states that end a task.
ENDINGS = frozenset({SHUTDOWN, TaskState.TASK_STATE_REMOVE})


class Work(Enum):
    """The work to do in a state."""

    # No work: the state is only reported.
    PASS = auto()
    # Get the image, attach the networks, create the container.
    PREPARE = auto()
    # Start the program, and wait until it is healthy or listens (readiness.py).
    START = auto()
    # Wait until the program ends.
    WATCH = auto()


@dataclass(frozen=True)
class Step:
    """One line of the table. `wanted` is the lowest desired state that allows the step."""

    work: Work
    leads_to: State
    # The status message after the step.
    message: str
    failure: State
    wanted: State = READY


TRANSITIONS: dict[State, Step] = {
    ASSIGNED: Step(Work.PASS, ACCEPTED, "accepted", REJECTED),
    ACCEPTED: Step(Work.PASS, PREPARING, "preparing", REJECTED),
    PREPARING: Step(Work.PREPARE, READY, "prepared", REJECTED),
    READY: Step(Work.PASS, STARTING, "starting", REJECTED, wanted=RUNNING),
    STARTING: Step(Work.START, RUNNING, "started", FAILED, wanted=RUNNING),
    RUNNING: Step(Work.WATCH, COMPLETE, "finished", FAILED, wanted=RUNNING),
}


def is_over(state: State) -> bool:
    """Whether a task in `state` will never run again."""
    return state > RUNNING


@dataclass(frozen=True)
class Outcome:
    """The final state of a task, with its message and error."""

    state: State
    message: str
    error: Wording = ""
    exit: Exit | None = None
    # See TaskStatus.lost.
    lost: bool = False
    cause: Cause | None = None


def outcome_of(exit: Exit) -> Outcome:
    """The outcome of a program that ended by itself."""
    error = exit.describe()
    if not error:
        return Outcome(COMPLETE, "finished", "", exit)
    return Outcome(FAILED, "failed", error, exit, cause=_cause_of(exit))


def _cause_of(exit: Exit) -> Cause | None:
    if exit.code is None:
        return None
    if not exit.oom_killed:
        return TaskStatus.CAUSE_OWN_EXIT
    return TaskStatus.CAUSE_OOM_ON_NODE if exit.node_was_full else TaskStatus.CAUSE_OOM_AT_LIMIT
