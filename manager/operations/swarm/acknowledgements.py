"""Acknowledges problems, inside a transaction."""

import copy
from collections.abc import Sequence

from flota.manager.access.permissions import check_stack, is_admin, needs_role
from flota.manager.clocks.clock import timestamp
from flota.manager.operations.operation import Operation
from flota.manager.store import Transaction
from flota.rpc.auth.callers import Caller
from flota.rpc.errors import InvalidArgument
from flota.v1.problems_pb2 import Acknowledgement, AcknowledgeProblemsRequest, Problem

MAX_DAYS, MAX_REASON_LENGTH = 366, 200
# Operators may acknowledge the problems of the objects that they may change.
_STACK_KINDS = ("service", "stack", "volume")


def check_request(request: AcknowledgeProblemsRequest) -> None:
    """Raises InvalidArgument."""
    if not request.HasField("duration"):
        return
    if not 0 < request.duration.seconds <= MAX_DAYS * 86400:
        raise InvalidArgument.of("duration", f"{request.duration.seconds}s", f"allowed are 1s to {MAX_DAYS} days")
    reason = request.reason
    if not reason.strip() or len(reason) > MAX_REASON_LENGTH or not reason.isprintable():
        raise InvalidArgument.of("reason", reason[:50], f"one line of 1 to {MAX_REASON_LENGTH} characters is needed")


def acknowledge(
    tx: Transaction, op: Operation, problems: Sequence[Problem], request: AcknowledgeProblemsRequest
) -> list[Problem]:
    """Set or withdraw the acknowledgement of listed problems. Raises PermissionDenied, FailedPrecondition."""
    is_given = request.HasField("duration")
    how = f"for {request.duration.seconds}s: {request.reason}" if is_given else "withdrawn"
    op.record("AcknowledgeProblems", " ".join(filter(None, (request.code, request.name, how))))
    caller = op.caller_in(tx)
    until = timestamp(op.now() + request.duration.seconds)
    changed = []
    for problem in problems:
        _check_rights(caller, problem)
        record = copy.deepcopy(problem)
        record.ClearField("acknowledgement")
        if is_given:
            by, reason = caller.user or "root", request.reason
            record.acknowledgement.CopyFrom(
                Acknowledgement(by=by, reason=reason, until=until, severity=problem.severity)
            )
        if (stored := tx.problems.get(problem.id)) is None:
            tx.create(record)
        else:
            record.meta.CopyFrom(stored.meta)
            tx.update(record)
        changed.append(record)
    return changed


def _check_rights(caller: Caller, problem: Problem) -> None:
    what = f"the {problem.kind} {problem.name}"
    if problem.kind in _STACK_KINDS:
        check_stack(caller, problem.stack, what)
    elif not is_admin(caller):
        raise needs_role(caller, f"an acknowledgement of {problem.code}")
