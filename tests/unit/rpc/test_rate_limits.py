"""Per-caller rate limits for calls from other machines."""

import pytest

from flota.rpc.auth.callers import Caller
from flota.rpc.errors import ResourceExhausted
from flota.rpc.rate_limits import CALLS, CERTIFICATES, JOINS, Rates
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.types_pb2 import NodeRole

ISSUE, BEAT = "/flota.v1.NodeCa/IssueNodeCertificate", "/flota.v1.Dispatcher/Heartbeat"


def test_each_caller_has_its_own_limit_that_refills_over_time() -> None:
    now = 0.0
    rates = Rates(lambda: now)
    one, other = (Caller(Kind.CALLER_WORKER, name) for name in ("w1", "w2"))
    joiner = Caller(Kind.CALLER_JOINER, role=NodeRole.NODE_ROLE_MANAGER)
    manager = Caller(Kind.CALLER_MANAGER, "m1", NodeRole.NODE_ROLE_MANAGER)
    for path, caller, rate, who in (
        (BEAT, one, CALLS, "calls of w1"),
        (BEAT, Caller(Kind.CALLER_USER, user="ann"), CALLS, "calls of ann"),
        (ISSUE, one, CERTIFICATES, "certificates of w1"),
        (ISSUE, manager, CERTIFICATES, "certificates of m1"),
        (ISSUE, joiner, JOINS, "joins of the join token for managers"),
    ):
        for _ in range(rate.at_once):
            rates.check(path, caller)
        with pytest.raises(ResourceExhausted, match=f"^too many {who}: try again in "):
            rates.check(path, caller)
        rates.check(path, other)
        now += 0.99 / rate.per_second
        with pytest.raises(ResourceExhausted):
            rates.check(path, caller)
        now += 0.02 / rate.per_second
        rates.check(path, caller)
        with pytest.raises(ResourceExhausted):
            rates.check(path, caller)
    for _ in range(CALLS.at_once + 1):
        rates.check(BEAT, manager)
