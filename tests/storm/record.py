"""What happened in a storm, as its programs and clients saw it. The checks read nothing else.

Times are seconds since this machine booted: containers read the same clock from /proc/uptime.
"""

import math
import time
from dataclasses import dataclass, field
from datetime import UTC, datetime

from tests.storm.following import Pushes
from tests.storm.releases import Released
from tests.storm.schedules import Observed
from tests.storm.status import Reading


def now():
    return time.clock_gettime(time.CLOCK_BOOTTIME)


@dataclass
class Run:
    """One start of a container's program."""

    id: str
    service: str
    slot: str
    node: str
    version: str
    started: float
    # When it got its stop signal.
    told: float | None = None
    # When it reported its exit or, if it was killed, when it was last seen alive.
    ended: float = math.inf
    # The exit status, or None if the container was killed or is still running.
    status: int | None = None
    # The storm itself killed it.
    crashed: bool = False

    def serves(self, moment):
        return self.started <= moment < (self.ended if self.told is None else self.told)

    def __str__(self):
        return f"{self.service}.{self.slot} ({self.version}, task {self.id[:12]}) on {self.node}"


@dataclass
class Event:
    """A fault or operation of the storm. It lasts from `began` until it is undone and the nodes have recovered."""

    what: str
    began: float
    ended: float = math.inf
    # Nodes that the managers cannot reach meanwhile.
    silent: tuple[str, ...] = ()
    # Nodes that get no requests meanwhile, and whose containers may be unreachable.
    away: tuple[str, ...] = ()
    # Nodes that lose power when the event begins.
    powerless: tuple[str, ...] = ()
    # Whether the remaining managers lack a quorum meanwhile.
    ends_quorum: bool = False
    # Nodes whose containers flota was asked to move.
    drained: tuple[str, ...] = ()
    # Whether requests may fail in the seconds after the event begins and ends. False for planned work.
    disturbs: bool = False
    # Whether requests may fail throughout the event, because the load balancers cannot detect it.
    degrades: bool = False
    # Nodes on which new tasks may fail meanwhile.
    broken: tuple[str, ...] = ()
    # Seconds by which a node's wall clock is ahead meanwhile.
    clock_ahead: float = 0.0
    # Whether the event may raise an alarm, although it must cause no failure.
    alarms: bool = False
    # Seconds that every sync of a disk takes meanwhile.
    sync_time: float = 0.0

    @property
    def is_fault(self):
        return bool(self.silent or self.away or self.drained or self.disturbs or self.broken or self.clock_ahead)

    def covers(self, moment, after=0.0):
        return self.began <= moment <= self.ended + after


@dataclass
class Deploy:
    """An update of a service to `version`; a `broken` version exits at once."""

    service: str
    version: str
    broken: bool
    began: float
    ended: float = math.inf
    # "completed", "rollback_completed", …; empty until the update has a result.
    verdict: str = ""
    # Whether the managers have stored the update. Until then they show the previous update's verdict.
    is_accepted: bool = False


@dataclass
class Request:
    node: str
    began: float
    ended: float
    error: str


@dataclass
class Record:
    began: float = field(default_factory=now)
    # When the storm began to remove its services.
    ended: float = math.inf
    runs: dict[str, Run] = field(default_factory=dict)
    events: list[Event] = field(default_factory=list)
    deploys: list[Deploy] = field(default_factory=list)
    requests: list[Request] = field(default_factory=list)
    jobs: list[str] = field(default_factory=list)
    # When the database acknowledged each row, and the rows that it contains after the storm.
    acknowledged: dict[str, float] = field(default_factory=dict)
    stored: set[str] = field(default_factory=set)
    # The same for configs that the managers acknowledged just before they all lost power.
    acknowledged_configs: dict[str, float] = field(default_factory=dict)
    stored_configs: set[str] = field(default_factory=set)
    feature_uses: int = 0
    feature_failures: list[tuple[float, str]] = field(default_factory=list)
    pushes: Pushes = field(default_factory=Pushes)
    scheduled: Observed = field(default_factory=Observed)
    released: Released = field(default_factory=Released)
    # What `flota status` said, and when all services and nodes had recovered from the last fault.
    readings: list[Reading] = field(default_factory=list)
    well_at: float = math.inf
    # Waits for recovery that timed out, as (time, text).
    unrecovered: list[tuple[float, str]] = field(default_factory=list)
    # No check reads `files` (evidence files by path) or `remarks` (extra timeline lines).
    files: dict[str, str] = field(default_factory=dict)
    remarks: list[tuple[float, str]] = field(default_factory=list)
    leftovers: list[tuple[float, str]] = field(default_factory=list)
    defects: list[tuple[float, str]] = field(default_factory=list)

    def runs_of(self, service):
        return [run for run in list(self.runs.values()) if run.service == service]

    def alive(self, service=None):
        return [run for run in list(self.runs.values()) if run.ended == math.inf and service in (None, run.service)]

    def is_calm(self, began, ended):
        """Whether no fault overlaps this time."""
        return not any(one.is_fault and one.began <= ended and began <= one.ended for one in list(self.events))

    def clock(self, moment):
        """Format a time as minutes and seconds since the storm began."""
        minutes, seconds = divmod(round(max(0.0, moment - self.began), 1), 60)
        return f"{minutes:02.0f}:{seconds:04.1f}"

    @staticmethod
    def time_of_day(moment):
        """Format a time as in the nodes' logs."""
        return datetime.fromtimestamp(time.time() - now() + moment, UTC).strftime("%H:%M:%S.%f")[:-4]
