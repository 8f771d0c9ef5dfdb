"""When a node restarts a task by itself, because no manager answers that could replace it. Pure.

The task keeps its id and addresses, so other nodes find it again; it gets a new container, as a successor would.
"""

from collections.abc import Sequence

from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import RestartPolicy
from flota.worker.tasks.health import seconds
from flota.worker.tasks.state_machine import COMPLETE, ENDINGS, Outcome

# Seconds that managers always get: an election takes less.
_LEAST_DELAY = 2.0
_DEFAULT_DELAY = 5.0


def restart_delay(task: Task, outcome: Outcome, restarts: Sequence[float], now: float) -> float | None:
    """Seconds after which to restart the task; None if its policy says never. `restarts`: when this node did so."""
    policy = task.spec.restart
    if task.desired_state in ENDINGS or policy.condition == RestartPolicy.CONDITION_NONE:
        return None
    if outcome.state == COMPLETE and (
        policy.condition != RestartPolicy.CONDITION_ANY or task.desired_state == COMPLETE
    ):
        return None
    window = seconds(policy.window)
    if policy.max_attempts and sum(not window or now - when <= window for when in restarts) >= policy.max_attempts:
        return None
    return max(_LEAST_DELAY, seconds(policy.delay) if policy.HasField("delay") else _DEFAULT_DELAY)


def restarts_in_words(count: int, outcome: Outcome) -> str:
    """The status message of a task that runs again."""
    times = "once" if count == 1 else f"{count} times"
    return f"restarted {times} by its node while no manager answered, last after: {outcome.error or 'exit code 0'}"
