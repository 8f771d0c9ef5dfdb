"""Rate limits for remote callers, so that a broken or hostile one cannot overload managers or starve other callers.

Each caller has a token bucket. Managers are exempt, because they forward others' calls. Such calls count against the
original caller.
"""

import time
from collections import OrderedDict
from collections.abc import Callable
from typing import NamedTuple

from flota.rpc.auth.callers import Caller
from flota.rpc.errors import ResourceExhausted
from flota.v1.auth_pb2 import Caller as Kind


class Rate(NamedTuple):
    """A token bucket's rate in calls per second, and its burst size."""

    per_second: float
    at_once: int


# The general limit. A node sends one heartbeat per second, and batches its task reports.
CALLS = Rate(200, 2000)
# The limit on certificate requests, per node. A node needs a new certificate whenever its role or the root CA changes.
CERTIFICATES = Rate(0.2, 20)
# The limit on joins, per join token. All nodes of a cluster may join at once.
JOINS = Rate(50, 5000)
_ISSUING = ("/flota.v1.NodeCa/IssueNodeCertificate", "/flota.v1.Users/RenewCertificate")
_COUNTED = (Kind.CALLER_WORKER, Kind.CALLER_JOINER, Kind.CALLER_USER, Kind.CALLER_INVITED)
# The maximum number of tracked callers.
_MAX_CALLERS = 50_000


class Rates:
    """The rate limiter of one server. `clock` returns seconds."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        # Each bucket's remaining tokens, and the time of its last update.
        self._buckets: OrderedDict[tuple[str, str], tuple[float, float]] = OrderedDict()

    def check(self, path: str, caller: Caller) -> None:
        """Count a call. Raises ResourceExhausted."""
        if path in _ISSUING:
            joins = caller.kind == Kind.CALLER_JOINER
            self._take("joins" if joins else "certificates", caller, JOINS if joins else CERTIFICATES)
        elif caller.kind in _COUNTED:
            self._take("calls", caller, CALLS)

    def _take(self, what: str, caller: Caller, rate: Rate) -> None:
        who = caller.node_id or caller.user or f"the join token for {'managers' if caller.role else 'workers'}"
        who = "invitations" if caller.kind == Kind.CALLER_INVITED else who
        key, now = (what, who + caller.serial), self._clock()
        left, since = self._buckets.pop(key, (float(rate.at_once), now))
        left = min(rate.at_once, left + (now - since) * rate.per_second)
        allowed = left >= 1
        self._buckets[key] = (left - allowed, now)
        while len(self._buckets) > _MAX_CALLERS:
            self._buckets.popitem(last=False)
        if not allowed:
            wait = (1 - left) / rate.per_second
            raise ResourceExhausted(f"too many {what} of {who}: try again in {wait:.1f} s")
