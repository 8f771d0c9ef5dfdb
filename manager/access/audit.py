"""The audit log: which user changed what, from where, and the result. The leader writes it, and all managers store it.

Records are stored in pages of up to PAGE records. A change made by `operations/` writes its record in the same
transaction, as a separate small page, so that concurrent changes do not conflict. An update that changes nothing has no
record.

Calls that were refused or have failed have pages and a limit of their own, so they never push a change out of the log.

The interceptor (rpc/interceptor.py) reports all other calls, and refusals. A loop writes those records in batches, and
merges the small pages. A leader that loses power loses its unwritten batch. A leader that only loses leadership writes
the batch when it leads again.
"""

import asyncio
import copy
from collections import Counter, deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from itertools import batched
from typing import Any, NamedTuple

import structlog

from flota.manager.access.audit_changes import changes_of, hide_credentials
from flota.manager.clocks.clock import Clock, seconds, timestamp
from flota.manager.store import Store, StoreError, Transaction
from flota.manager.store.transaction import Write
from flota.rpc.auth.callers import Caller, current_caller
from flota.rpc.auth.rights import RECORDED_HERE
from flota.rpc.contract import Method
from flota.rpc.errors import FlotaError, InvalidArgument, ResourceExhausted
from flota.specs.ids import new_id
from flota.specs.task_states import task_name
from flota.v1 import audit_pb2_grpc
from flota.v1.audit_pb2 import (
    AuditChange,
    AuditPage,
    AuditRecord,
    ListAuditRequest,
    ListAuditResponse,
    ReportCallRequest,
    ReportCallResponse,
)
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.backups_pb2 import BackupLocation, BackupTarget
from flota.v1.following_pb2 import SuspendStackRequest
from flota.v1.logs_pb2 import LogSelector
from flota.v1.tasks_pb2 import ForwardStart

# The caller, the call, and the time of the first counted refusal.
type _BurstKey = tuple[str, str, int]

_log = structlog.get_logger("audit")
PAGE, PAGES = 100, 100
# Batching delay in seconds. Each batch rewrites a page.
_BATCH_DELAY = 1.0
_RETRY = 2.0
_LONGEST = 300
# The maximum number of records from small pages that one transaction merges.
_MAX_MERGED = 500
_NAMING_FIELDS = ("name", "stack", "task", "task_id", "reference")
# Refusals per minute that get a record each, for one caller and for a removed user. Further ones are counted, so that
# a client that keeps retrying does not push the refusals of others out of the log.
_MAX_REFUSALS, _MAX_OF_REMOVED_USER, _MINUTE = 60, 10, 60.0
# Records per minute that a node may report.
_MAX_OF_NODE = 300
# Calls that only set fields. They are recorded only if a field changes.
_UPDATES = frozenset(
    ("UpdateService", "UpdateSecret", "UpdateConfig", "SetBackupTarget", "PauseUpdate", "ResumeUpdate", "SuspendStack")
)


class Action(NamedTuple):
    """One change: the name of the call that makes it, and the name of its object."""

    call: str
    subject: str
    # The index of the action's first write in `Transaction.writes`.
    start: int = 0
    # Whether the action's writes are known to change nothing.
    is_idle: bool = False


@dataclass
class _OpenCall:
    """The RPC in progress. `recorded` is set once its transaction has written the audit record, or needs none."""

    call: str
    recorded: bool = False
    changes: Sequence[AuditChange] = ()


_open_call: ContextVar[_OpenCall | None] = ContextVar("audited_call", default=None)
_suppliers: ContextVar[Sequence[str]] = ContextVar("suppliers", default=())


@contextmanager
def supplied_by(users: Iterable[str]) -> Iterator[None]:
    """Name `users` in the block's records, as those whose inputs its changes use."""
    token = _suppliers.set(sorted(users))
    try:
        yield
    finally:
        _suppliers.reset(token)


def describing[R](change: Callable[[Transaction], R]) -> Callable[[Transaction], R]:
    """Wrap the only transaction of an RPC outside `operations/`, so that its audit record lists the changed fields."""
    call = _open_call.get()

    def described(tx: Transaction) -> R:
        result = change(tx)
        if call is not None:
            call.changes = changes_of(tx.writes)
            call.recorded = all(write.old == write.new for write in tx.writes)
        return result

    return described


class Audit(audit_pb2_grpc.AuditServicer):
    """The leader's loop that writes the audit log, and the service that lists it."""

    name = "audit"

    def __init__(self, store: Store, clock: Clock) -> None:
        self._store, self._clock = store, clock
        self._waiting: deque[AuditRecord] = deque(maxlen=PAGE * PAGES)
        self._wake = asyncio.Event()
        self._attempts: Counter[Hashable] = Counter()
        self._attempts_since = 0.0
        # By caller and call, so that a burst hides no other call: the first refusal of this minute that is counted.
        self._bursts: dict[tuple[str, str], AuditRecord] = {}
        # The records of bursts, with the counts that are not written yet.
        self._counted: dict[_BurstKey, AuditRecord] = {}

    def note(self, method: Method, caller: Caller, request: object) -> Callable[[str], None]:
        """Record the start of a call. Call the returned function with the call's error, or with "" on success."""
        is_removed = bool(caller.user) and not caller.user_role
        resumes = isinstance(request, SuspendStackRequest) and not request.suspended
        name = "ResumeStack" if resumes else method.path.rpartition("/")[2].removesuffix("InParts")
        # A dry run changes nothing, so it is recorded only if it is refused.
        call = _OpenCall(name, recorded=getattr(request, "dry_run", False))
        _open_call.set(call)
        record = self._record(caller, Action(call.call, self._subject(request)))

        def end(error: str) -> None:
            # Each connection through a forwarded port is a separate call, so record identical calls only once a minute.
            if call.call == "Forward" and not self._admits((record.who, record.address, record.subject, error), 1):
                return
            if error or not call.recorded:
                record.changes.extend(() if error else call.changes)
                self._enqueue(record, error, _MAX_OF_REMOVED_USER if is_removed else _MAX_REFUSALS)

        return end

    def _admits(self, key: Hashable, per_minute: int) -> bool:
        if abs(self._clock.now() - self._attempts_since) >= _MINUTE:
            self._attempts.clear()
            self._bursts.clear()
            self._attempts_since = self._clock.now()
        self._attempts[key] += 1
        return self._attempts[key] <= per_minute

    def write_with(self, tx: Transaction, caller: Caller, actions: Sequence[Action]) -> bool:
        """Add a record to `tx` for each action that changes something. Return False if there is no action."""
        if not actions:
            return False
        records = []
        for action, end in zip(actions, [*(one.start for one in actions[1:]), None], strict=True):
            writes = tx.writes[action.start : end]
            changes = changes_of(writes)
            if not action.is_idle and (changes if _only_updates(action, writes) else writes):
                records.append(self._record(caller, action))
                records[-1].changes.extend(changes)
        if records:
            tx.create(AuditPage(id=new_id(), records=records))
        return True

    def committed(self, actions: Iterable[Action]) -> None:
        """Note that the transaction passed to `write_with` was committed."""
        call = _open_call.get()
        if call is not None and any(action.call == call.call for action in actions):
            call.recorded = True
        self._wake.set()

    def failed(self, caller: Caller, action: Action, error: str) -> None:
        """Record a refused change, unless the interceptor records it as the result of its call."""
        call = _open_call.get()
        if call is None or call.call != action.call:
            self._enqueue(self._record(caller, action), error)

    def _record(self, caller: Caller, action: Action) -> AuditRecord:
        at, subject = timestamp(self._clock.now()), _short(action.subject)
        record = AuditRecord(
            at=at, index=self._store.index, who=_who(caller), address=caller.address, call=action.call, subject=subject
        )
        record.suppliers.extend(user for user in _suppliers.get() if user != caller.user)
        record.by_webhook = caller.by_webhook
        return record

    def _enqueue(self, record: AuditRecord, error: str, max_refusals: int = _MAX_REFUSALS) -> None:
        record.error = _short(hide_credentials(error[: 10 * _LONGEST]))
        if error and not self._admits(("refusal", record.who), max_refusals):
            first = self._bursts.setdefault((record.who, record.call), record)
            self._counted.setdefault(_burst_key(first), copy.copy(first)).count += 1
        else:
            self._waiting.append(record)
        self._wake.set()

    async def run(self) -> None:
        """Runs until cancelled."""
        while True:
            await self._wake.wait()
            await asyncio.sleep(_BATCH_DELAY)
            self._wake.clear()
            self._waiting.extend(self._counted.values())
            self._counted.clear()
            more = True
            while more:
                some = list(self._waiting)[:PAGE]
                try:
                    more = await self._store.update(lambda tx, some=some: write(tx, some))  # type: ignore[misc]
                except (StoreError, FlotaError) as error:
                    _log.info("calls are not yet in the audit log", reason=str(error), calls=len(self._waiting))
                    await asyncio.sleep(_RETRY)
                    continue
                for _ in some:
                    self._waiting.popleft()
                more = more or bool(self._waiting)

    async def ListAudit(self, request: ListAuditRequest, context: Any) -> ListAuditResponse:
        """Return the records, oldest first."""
        since = seconds(request.since) if request.HasField("since") else 0.0
        records = _in_order(record for page in _pages(self._store.audits) for record in _indexed(page))
        if request.user:
            records = [one for one in records if one.who == f"user {request.user}" or request.user in one.suppliers]
        return ListAuditResponse(records=[_with_count(one) for one in records if seconds(one.at) >= since])

    async def ReportCall(self, request: ReportCallRequest, context: Any) -> ReportCallResponse:
        """Record a node-local call, with the node's address. Raises InvalidArgument, ResourceExhausted."""
        if request.method not in RECORDED_HERE:
            raise InvalidArgument.of("method", request.method, "a method that changes a node is needed")
        if not request.workload.startswith(("service ", "container ")):
            raise InvalidArgument.of("workload", request.workload, "service NAME or container NAME is needed")
        caller = replace(current_caller(), workload=request.workload)
        if not self._admits(("node", caller.node_id), _MAX_OF_NODE):
            raise ResourceExhausted(f"a node may report {_MAX_OF_NODE} calls a minute")
        kind, _, name = request.workload.partition(" ")
        tasks = self._store.tasks.by("node", caller.node_id)
        if kind == "service" and not any(task.service_annotations.name == name for task in tasks):
            # A node speaks only for its own tasks. It is not refused, because the task may just have been deleted.
            caller = replace(caller, workload=f"node {caller.node_id} for {request.workload}")
        self._enqueue(self._record(caller, Action(request.method.rpartition("/")[2], request.subject)), request.error)
        return ReportCallResponse()

    def _subject(self, request: Any) -> str:
        """Return the name of the request's object if known: an id is meaningless once the object is removed."""
        # Unwrap the first message of a stream, or a request that is forwarded to a node.
        request = getattr(request, "start", None) or getattr(request, "request", None) or request
        if isinstance(location := getattr(request, "location", None), BackupLocation):
            return location.volume or "the swarm"
        if isinstance(logs := getattr(request, "selector", None), LogSelector):
            return logs.service_name or logs.stack or logs.task_name
        for word, table in (
            ("service", self._store.services),
            ("network", self._store.networks),
            ("secret", self._store.secrets),
            ("config", self._store.configs),
        ):
            if id := getattr(request, f"{word}_id", ""):
                found: Any = table.get(id)
                return str(found.spec.annotations.name) if found is not None else str(id)
        if ids := getattr(request, "service_ids", None):
            services = ((id, self._store.services.get(id)) for id in ids[:PAGE])
            return ", ".join(one.spec.annotations.name if one is not None else id for id, one in services)
        if ids := getattr(request, "node_ids", None):
            nodes = ((id, self._store.nodes.get(id)) for id in ids[:PAGE])
            return ", ".join(one.description.hostname if one is not None else id for id, one in nodes)
        # If the request also has a name, that name is the subject, and the node only says where the object is.
        if (id := getattr(request, "node_id", "")) and not getattr(request, "name", ""):
            node = self._store.nodes.get(id)
            return str(node.description.hostname if node is not None else id)
        named = getattr(getattr(request, "spec", None), "annotations", request)
        name = str(next(filter(None, (getattr(named, field, "") for field in _NAMING_FIELDS)), ""))
        task = self._store.tasks.get(name)
        name = task_name(task) if task is not None else name
        return f"{name}:{request.port}" if isinstance(request, ForwardStart) else name


def _only_updates(action: Action, writes: Sequence[Write]) -> bool:
    # SetBackupTarget also creates targets.
    return action.call in _UPDATES and not (
        writes and writes[0].old is None and isinstance(writes[0].new, BackupTarget)
    )


def write_own(tx: Transaction, id: str, action: Action, at: float) -> None:
    """Add a record to `tx` for a change that the leader initiates itself."""
    record = AuditRecord(at=timestamp(at), who="leader", call=action.call, subject=_short(action.subject))
    tx.create(AuditPage(id=id, records=[record]))


def write(tx: Transaction, records: Iterable[AuditRecord]) -> bool:
    """Add `records` to the pages of changes or of refusals. Return whether work remains for another transaction."""
    pages, new = _pages(tx.audits), list(records)
    # Earlier releases wrote both kinds into one page, which is kept as long as a page of changes.
    of_changes = [page for page in pages if not _has_only_refusals(page)]
    more_changes = _merge(tx, of_changes, [record for record in new if not record.error])
    more_refusals = _merge(tx, list(filter(_has_only_refusals, pages)), [record for record in new if record.error])
    return more_changes or more_refusals


def _has_only_refusals(page: AuditPage) -> bool:
    return all(record.error for record in page.records)


def _merge(tx: Transaction, pages: Sequence[AuditPage], new: Sequence[AuditRecord]) -> bool:
    """Merge `new` and the partial pages into full pages, and drop the oldest pages beyond PAGES.

    Return whether partial pages remain.
    """
    full = [page for page in pages if len(page.records) >= PAGE]
    small = [page for page in pages if len(page.records) < PAGE]
    if not new and len(small) <= 1:
        return False
    merged: list[AuditRecord] = []
    while small and len(merged) < _MAX_MERGED:
        page = small.pop(0)
        merged += _indexed(page)
        tx.remove(page)
    merged = _in_order(_with_summed_bursts([*merged, *new]))
    batches = list(batched(merged, PAGE))
    for records in batches:
        tx.create(AuditPage(id=new_id(), records=records))
    for old in full[: max(0, len(full) + len(batches) - PAGES)]:
        tx.remove(old)
    return bool(small)


def _burst_key(record: AuditRecord) -> _BurstKey:
    return record.who, record.call, record.at.ToNanoseconds()


def _with_summed_bursts(records: Sequence[AuditRecord]) -> list[AuditRecord]:
    """Return the records with one record for each burst, whose count arrives in several batches."""
    bursts: dict[_BurstKey, AuditRecord] = {}
    for record in records:
        if record.count:
            earlier = bursts.get(_burst_key(record), AuditRecord())
            bursts[_burst_key(record)] = summed = copy.copy(record)
            summed.count += earlier.count
    return [*(record for record in records if not record.count), *bursts.values()]


def _with_count(record: AuditRecord) -> AuditRecord:
    """Return the record with its count in the error's text, which clients of every release show."""
    if record.count < 2:
        return record
    shown = copy.copy(record)
    shown.error += f" (and {record.count - 1} more refusals within a minute)"
    return shown


def _indexed(page: AuditPage) -> Iterator[AuditRecord]:
    """Yield the page's records, each with a Raft index.

    Records from earlier releases and from `write_own` are stored without an index. They get the index just before the
    one at which the page was written.
    """
    for stored in page.records:
        record = stored
        if not stored.index:
            record = copy.copy(stored)
            record.index = max(0, page.meta.version.index - 1)
        yield record


def _order(record: AuditRecord) -> tuple[int, int, int]:
    return record.index, record.at.seconds, record.at.nanos


def _in_order(records: Iterable[AuditRecord]) -> list[AuditRecord]:
    return sorted(records, key=_order)


def _pages(pages: Iterable[AuditPage]) -> list[AuditPage]:
    """Return the pages, oldest first."""
    return sorted(pages, key=lambda page: _order(next(_indexed(page))))


def _who(caller: Caller) -> str:
    if caller.kind == Kind.CALLER_USER:
        return f"user {caller.user}"
    if caller.workload:
        return _short(caller.workload)
    return "root" if caller.kind == Kind.CALLER_LOCAL else f"node {caller.node_id}"


def _short(text: str) -> str:
    return text if len(text) <= _LONGEST else f"{text[: _LONGEST - 1]}…"
