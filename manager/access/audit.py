"""The audit log: which user changed what, from where, and the result. Written by the leader, kept by all managers.

The gate (rpc/gate.py) reports every call that may change something. Records are written in batches, a moment after the
calls were answered, so no caller waits. A leader that loses power loses the records it had not written; one that only
loses leadership writes them when it leads again.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

import structlog

from flota.manager.clock import Clock, seconds, timestamp
from flota.manager.store import Store, StoreError, Transaction
from flota.rpc.auth.callers import Caller
from flota.rpc.contract import Method
from flota.rpc.errors import FlotaError
from flota.v1 import audit_pb2_grpc
from flota.v1.audit_pb2 import AuditPage, AuditRecord, ListAuditRequest, ListAuditResponse
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.ids import new_id

_log = structlog.get_logger("audit")
PAGE, PAGES = 100, 100
# Seconds that calls are gathered for: a page is written anew with each batch.
_MOMENT = 1.0
_RETRY = 2.0
_LONGEST = 300


class Audit(audit_pb2_grpc.AuditServicer):
    """A loop of the leader, and what it has written."""

    name = "audit"

    def __init__(self, store: Store, clock: Clock) -> None:
        self._store, self._clock = store, clock
        self._waiting: deque[AuditRecord] = deque(maxlen=PAGE * PAGES)
        self._wake = asyncio.Event()

    def note(self, method: Method, caller: Caller, request: object) -> Callable[[str], None]:
        """Record the start of a call; call the returned function with its error, or without one."""
        record = AuditRecord(
            at=timestamp(self._clock.now()),
            who=_who(caller),
            address=caller.address,
            call=method.path.rpartition("/")[2],
            subject=_short(self._subject(request)),
        )

        def end(error: str) -> None:
            record.error = _short(error)
            self._waiting.append(record)
            self._wake.set()

        return end

    async def run(self) -> None:
        """Runs until cancelled."""
        while True:
            await self._wake.wait()
            await asyncio.sleep(_MOMENT)
            self._wake.clear()
            while self._waiting:
                some = list(self._waiting)[:PAGE]
                try:
                    await self._store.update(lambda tx, some=some: write(tx, some))  # type: ignore[misc]
                except (StoreError, FlotaError) as error:
                    _log.info("calls are not yet in the audit log", reason=str(error), calls=len(self._waiting))
                    await asyncio.sleep(_RETRY)
                    continue
                for _ in some:
                    self._waiting.popleft()

    async def ListAudit(self, request: ListAuditRequest, context: Any) -> ListAuditResponse:
        """The oldest first."""
        since, who = seconds(request.since) if request.HasField("since") else 0.0, f"user {request.user}"
        return ListAuditResponse(
            records=[
                record
                for page in _in_order(self._store.audits)
                for record in page.records
                if seconds(record.at) >= since and (not request.user or record.who == who)
            ]
        )

    def _subject(self, request: Any) -> str:
        """A name, if there is one: an id is meaningless once the object is gone."""
        if name := getattr(getattr(getattr(request, "spec", None), "annotations", None), "name", ""):
            return str(name)
        for word, table in (
            ("service", self._store.services),
            ("network", self._store.networks),
            ("secret", self._store.secrets),
            ("config", self._store.configs),
        ):
            if id := getattr(request, f"{word}_id", ""):
                found: Any = table.get(id)
                return str(found.spec.annotations.name) if found is not None else str(id)
        if id := getattr(request, "node_id", ""):
            node = self._store.nodes.get(id)
            return str(node.description.hostname if node is not None else id)
        return str(getattr(request, "name", "") or getattr(request, "task_id", ""))


def write(tx: Transaction, records: Iterable[AuditRecord]) -> None:
    """Onto the newest page, or a new one; the oldest page goes when there are too many. Within a transaction."""
    pages, new = _in_order(tx.audits), list(records)
    page = AuditPage()
    if pages and len(pages[-1].records) + len(new) <= PAGE:
        page.CopyFrom(pages[-1])
        page.records.extend(new)
        tx.update(page)
        return
    page.id = new_id()
    page.records.extend(new)
    tx.create(page)
    for old in pages[: max(0, len(pages) + 1 - PAGES)]:
        tx.remove(old)


def _in_order(pages: Iterable[AuditPage]) -> list[AuditPage]:
    return sorted(pages, key=lambda page: (page.records[0].at.seconds, page.records[0].at.nanos))


def _who(caller: Caller) -> str:
    if caller.kind == Kind.CALLER_USER:
        return f"user {caller.user}"
    return "root" if caller.kind == Kind.CALLER_LOCAL else f"node {caller.node_id}"


def _short(text: str) -> str:
    return text if len(text) <= _LONGEST else f"{text[: _LONGEST - 1]}…"
