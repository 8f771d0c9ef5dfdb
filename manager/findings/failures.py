"""Keeps a defect in a check from failing the change that it checks."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import structlog

from flota.specs.findings import Finding

_log = structlog.get_logger("findings")


@contextmanager
def checking(subject: str, report: Callable[[Finding], None]) -> Iterator[None]:
    """Log an exception of the block, and report that `subject` could not be checked."""
    try:
        yield
    except Exception as error:  # noqa: BLE001 - the change may already be committed, or be the repair of an outage
        _log.error("a check has failed", subject=subject, exc_info=error)
        report(Finding(f"could not check {subject}", remedy="the leader's log has the error"))
