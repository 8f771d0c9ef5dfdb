"""A service's update configuration, as the updater and moves read it. Pure."""

import math
from dataclasses import dataclass

from flota.specs.defaults import UPDATE_DEADLINE_SECONDS
from flota.specs.rollout.updates import monitor_of
from flota.specs.volumes.writers import starts_first
from flota.v1.objects_pb2 import Service
from flota.v1.types_pb2 import UpdateConfig, UpdateStatus

# The ratio is stored with 32 bits, in which 0.7 is less than 7 / 10.
_RATIO_ROUNDING = 1e-7


@dataclass(frozen=True)
class Plan:
    """Times in seconds, parallelism 0 = all."""

    parallelism: int
    delay: float
    # How long a new task is watched, and how long it has to run before the old one may stop (start-first).
    monitor: float
    trial: float
    deadline: float
    action: "UpdateConfig.FailureAction.ValueType"
    ratio: float
    start_first: bool

    def is_too_many(self, failed: int, concerned: int) -> bool:
        """Whether so many failed slots are more than the update bears."""
        return failed > 0 and failed / concerned > self.ratio + _RATIO_ROUNDING

    @classmethod
    def of(cls, service: Service) -> "Plan":
        """The one that counts now: the rollback's while rolling back."""
        state = service.update_status.state
        rolling_back = state in (UpdateStatus.STATE_ROLLBACK_STARTED, UpdateStatus.STATE_ROLLBACK_PAUSED)
        spec = service.spec
        config = spec.rollback if rolling_back else spec.update
        if not (spec.HasField("rollback") if rolling_back else spec.HasField("update")):
            config = UpdateConfig(parallelism=1)
        delay = config.delay.ToNanoseconds() / 1e9
        monitor = monitor_of(config)
        deadline = UPDATE_DEADLINE_SECONDS + spec.task.container.healthcheck.start_period.ToNanoseconds() / 1e9
        if config.HasField("deadline"):
            deadline = config.deadline.ToNanoseconds() / 1e9 or math.inf
        action = config.failure_action
        # One node that missed an update must not take back a version that all others have run since.
        catches_up = service.update_status.HasField("completed_at")
        if (rolling_back or catches_up) and action == UpdateConfig.FAILURE_ACTION_ROLLBACK:
            action = UpdateConfig.FAILURE_ACTION_PAUSE
        return cls(
            parallelism=config.parallelism,
            delay=delay,
            # Swarm's rule: the next slot's start must not hide the failure of the last one. But 0 was asked for.
            monitor=monitor if monitor > delay or not monitor else delay + 1.0,
            trial=monitor,
            deadline=deadline,
            action=action,
            ratio=config.max_failure_ratio,
            start_first=starts_first(spec, config),
        )
