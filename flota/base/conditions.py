"""Node conditions: this process's persistent failures, for the leader's list of problems.

Any part of a node, on any thread, calls `report` when an attempt fails and `clear` when one succeeds. A condition is
listed only once it has persisted, so callers need not tell transient failures from lasting ones. The worker sends the
list with the node's description when it changes, and manager/problems/rules/node_conditions.py turns it into problems.

Like logs and metrics, the conditions belong to the process. Viewers can read them: a cause must not contain a secret.
"""

import math
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import chain, islice, zip_longest
from threading import Lock

from flota.base.condition_codes import Code as Code
from flota.v1.objects_pb2 import NodeCondition

# Seconds for which a condition must persist before it is listed.
PERSISTENCE = 15.0
# Minimum seconds between two changes of a listed condition's cause. Each change is a write to the store.
CAUSE_INTERVAL = 300.0
# A `ttl` for failures that are retried every few seconds.
RETRY_TTL = 30.0
# Seconds between two readings of `listed` in the daemon and the manager. Conditions appear and expire with time.
POLL_INTERVAL = 5.0
# After a worker restart, the previous worker's conditions stay listed for this many seconds, unless they are cleared or
# detected again.
CARRY_OVER = 60.0
MAX_LISTED = 20
MAX_TRACKED = 1000
MAX_TEXT_LENGTH = 300
# The suffix of a BALANCER_LOSS subject whose port belongs to the reverse proxy instead of a service.
OF_REVERSE_PROXY = "of the reverse proxy"
# In any other BALANCER_LOSS subject, the words before the service's name.
OF_SERVICE = " of service "
# The FILE_SYSTEM_FULL subject for the disk that determines node pressure. Other subjects are paths.
STATE_DIRECTORY = "the state directory"


@dataclass
class _Entry:
    listed_from: float
    is_confirmed: bool
    expires_at: float
    cause: str
    cause_at: float
    degraded: bool = False
    service_id: str = ""

    def is_listed(self, now: float) -> bool:
        return self.is_confirmed and self.listed_from <= now


class Conditions:
    """A set of conditions, each identified by its code and subject. Thread-safe."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._lock = Lock()
        self._entries: dict[tuple[str, str], _Entry] = {}
        self._of_daemon: list[NodeCondition] = []
        self._carried: dict[tuple[str, str], NodeCondition] = {}
        self._carried_until = 0.0

    def report(
        self,
        code: Code,
        subject: str,
        cause: str,
        *,
        after: float = PERSISTENCE,
        ttl: float = math.inf,
        degraded: bool = False,
        service_id: str = "",
    ) -> None:
        """Record a failure. The condition is listed `after` seconds from the first report, unless it is cleared first.

        A caller that cannot observe recovery passes `ttl`. The condition then expires `ttl` seconds after the last
        report. With `ttl`, it is listed only if the failure recurs at least `after` seconds after the first report.
        NodeCondition explains `degraded` and `service_id`.
        """
        now = self._clock()
        with self._lock:
            entry = self._entries.get((code, subject))
            if entry is None and len(self._entries) >= MAX_TRACKED:
                return
            if entry is None or entry.expires_at <= now:
                entry = self._entries[code, subject] = _Entry(now + after, ttl == math.inf, now + ttl, cause, now)
            entry.expires_at, entry.service_id = now + ttl, service_id
            if not entry.is_listed(now) or now - entry.cause_at >= CAUSE_INTERVAL or degraded != entry.degraded:
                entry.cause, entry.cause_at, entry.degraded = cause, now, degraded
            entry.is_confirmed |= entry.listed_from <= now

    def clear(self, code: Code, subject: str) -> None:
        """End a condition, if it exists."""
        with self._lock:
            self._entries.pop((code, subject), None)
            self._carried.pop((code, subject), None)

    def retain(self, code: Code, subjects: Collection[str] = ()) -> None:
        """Clear all conditions with `code`, except those for `subjects` and those from the previous worker."""
        with self._lock:
            for key in [key for key in self._entries if key[0] == code and key[1] not in subjects]:
                del self._entries[key]

    @contextmanager
    def during(self, code: Code, subject: str, cause: str, *, after: float = PERSISTENCE) -> Iterator[None]:
        """List a condition while the block has been running for more than `after` seconds."""
        self.report(code, subject, cause, after=after)
        try:
            yield
        finally:
            self.clear(code, subject)

    def set_of_daemon(self, conditions: Iterable[NodeCondition]) -> None:
        """In the worker: replace the conditions of the daemon and the manager process."""
        self._of_daemon = list(conditions)

    def carry_over(self, conditions: Iterable[NodeCondition]) -> None:
        """Keep the previous worker's conditions listed until this worker has had time to detect them again."""
        with self._lock:
            self._carried = {_key(one): one for one in conditions}
            self._carried_until = self._clock() + CARRY_OVER

    def listed(self) -> list[NodeCondition]:
        """The conditions that have persisted, in a stable order and within the limits."""
        now = self._clock()
        with self._lock:
            self._entries = {key: entry for key, entry in self._entries.items() if entry.expires_at > now}
            found = [
                NodeCondition(
                    code=code,
                    subject=_shortened(subject),
                    cause=_shortened(entry.cause),
                    degraded=entry.degraded,
                    service_id=entry.service_id,
                )
                for (code, subject), entry in self._entries.items()
                if entry.is_listed(now)
            ]
            found += self._of_daemon
            current = set(map(_key, found))
            carried = self._carried.items() if now < self._carried_until else ()
            self._carried = {key: one for key, one in carried if key not in current}
            return limited([*found, *self._carried.values()])


def limited(conditions: Iterable[NodeCondition]) -> list[NodeCondition]:
    """Return at most MAX_LISTED conditions, sorted.

    They are picked round-robin by code and service, so that one code or service cannot fill the list.
    """
    by_code: dict[str, dict[str, list[NodeCondition]]] = {}
    for condition in sorted({_key(one): one for one in conditions}.values(), key=_key):
        by_code.setdefault(condition.code, {}).setdefault(condition.service_id, []).append(condition)
    in_turns = _in_turns(_in_turns(by_service.values()) for by_service in by_code.values())
    return [
        NodeCondition(
            code=_shortened(one.code),
            subject=_shortened(one.subject),
            cause=_shortened(one.cause),
            degraded=one.degraded,
            service_id=_shortened(one.service_id),
        )
        for one in sorted(islice(in_turns, MAX_LISTED), key=_key)
    ]


def _in_turns(groups: Iterable[Iterable[NodeCondition]]) -> Iterator[NodeCondition]:
    return (one for one in chain.from_iterable(zip_longest(*groups)) if one is not None)


def _key(condition: NodeCondition) -> tuple[str, str]:
    return condition.code, condition.subject


def _shortened(text: str) -> str:
    """One line of valid UTF-8. File names in error messages may contain surrogates, which protobuf refuses."""
    line = " ".join(text.encode(errors="replace").decode().split())
    return line if len(line) <= MAX_TEXT_LENGTH else line[: MAX_TEXT_LENGTH - 1] + "…"


_OF_PROCESS = Conditions()
report = _OF_PROCESS.report
clear = _OF_PROCESS.clear
retain = _OF_PROCESS.retain
during = _OF_PROCESS.during
set_of_daemon = _OF_PROCESS.set_of_daemon
carry_over = _OF_PROCESS.carry_over
listed = _OF_PROCESS.listed
