"""A model of Docker Swarm's plain rules, which plays one change. It imports nothing from flota.

A task gets traffic when it runs and its health check has passed, and the update then goes on to the next slot. An
update fails only if a new task ends within the monitor time. A task that ends is restarted after a delay.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from math import inf

from tests.simulation.lifecycle.programs import Behaviour

# In seconds.
TICK, RESTART_DELAY, MONITOR_TIME = 0.5, 5.0, 5.0
_GRACE_PERIOD, _HEALTH_INTERVAL = 10.0, 3.0


@dataclass(eq=False)
class Program:
    """Times are seconds since the change began."""

    behaviour: Behaviour
    started: float
    # Whether its port is the one to which clients are sent.
    is_targeted: bool = True
    is_listening: bool = False
    signalled: float = inf

    @property
    def ends(self) -> float:
        return self.signalled + (_GRACE_PERIOD if self.behaviour.ignores_sigterm else TICK)

    @property
    def answers(self) -> bool:
        return self.is_listening and self.is_targeted and self.signalled == inf


class SwarmModel:
    """One service with the given flags of `create`. A `--peer` service changes in the same way at the same time."""

    def __init__(self, flags: dict[str, str], programs: Iterable[Program]) -> None:
        self._flags = flags
        self._programs = list(programs)
        self._now = 0.0

    def outage(self, version: Behaviour | None, duration: float) -> float | None:
        """Update to `version`, if any. Return the seconds without an answer, or None if the change does not work."""
        if version is not None and version.exits_after < MONITOR_TIME:
            return None
        outdated = list(self._programs) if version is not None else []
        replacing: list[tuple[Program, Program]] = []
        outage, has_worked = 0.0, False
        while self._now < duration:
            while outdated and len(replacing) < int(self._flags.get("parallelism", 1)):
                replacing.append(self._replace(outdated.pop(), version))
            self._run_programs()
            for old, new in list(replacing):
                if self._is_running(new):
                    old.signalled = min(old.signalled, self._now)
                    replacing.remove((old, new))
            answers = any(program.answers and self._is_running(program) for program in self._programs)
            outage += 0.0 if answers else TICK
            has_worked |= answers and not outdated and not replacing
            self._now += TICK
        return outage if has_worked else None

    def _replace(self, old: Program, version: Behaviour) -> tuple[Program, Program]:
        new = Program(version, self._now)
        # Swarm would run two writers on one volume, which the guarantee excludes.
        if "start_first" not in self._flags or {"volume", "volume_per_slot"} & self._flags.keys():
            old.signalled = self._now
            new.started = old.ends
        self._programs.append(new)
        return old, new

    def _is_running(self, program: Program) -> bool:
        if "health" not in self._flags:
            return program.started <= self._now
        return program.is_listening and program.started + _HEALTH_INTERVAL <= self._now

    def _run_programs(self) -> None:
        self._programs = [program for program in self._programs if program.ends > self._now]
        for program in self._programs:
            behaviour, age = program.behaviour, self._now - program.started
            if age >= behaviour.exits_after:
                program.started, program.is_listening = self._now + RESTART_DELAY, False
            elif not program.is_listening and age >= behaviour.listens_after:
                program.is_listening = self._is_unblocked(program)

    def _is_unblocked(self, program: Program) -> bool:
        others = [other for other in self._programs if other is not program and other.started <= self._now]
        match program.behaviour.needs:
            case "peer" if "peer" in self._flags:
                return any(map(self._is_running, self._programs))
            case "peer":
                return any(other.behaviour.needs for other in others)
            case "lock":
                return not any(other.is_listening and other.behaviour.needs for other in others)
        return True
