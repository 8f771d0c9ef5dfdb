"""Keeps the Raft log of a manager that restored managers make a worker, because they do not know of its promotion.

The log is newer than theirs. It is marked before the node asks for a worker's certificate, because that request
replaces the evidence in the managers' store. The demotion then renames it to STATE/raft.set-aside-NUMBER.
The functions other than `report` block, and raise OSError.
"""

import asyncio
import itertools
import os
from contextlib import suppress
from pathlib import Path

import structlog

from flota.base import conditions
from flota.base.conditions import Code
from flota.base.durable_files import sync_directory, write_durably

_log = structlog.get_logger("node")
_MARKER, _SUFFIX = "keep-at-demotion", ".set-aside-"
_CAUSE = "managers that were restored to a time before its promotion have made it a worker"
_POLL_INTERVAL = 2.0


def mark(raft: Path) -> None:
    """Make the next demotion keep the log, if there is one."""
    with suppress(FileNotFoundError):
        write_durably(raft / _MARKER, b"")


def unmark(raft: Path) -> None:
    """Undo `mark`."""
    (raft / _MARKER).unlink(missing_ok=True)


def keep_if_marked(raft: Path) -> Path | None:
    """Rename a marked log, and return its new path."""
    if not (raft / _MARKER).exists():
        return None
    candidates = (raft.with_suffix(f"{_SUFFIX}{number}") for number in itertools.count(1))
    kept = raft.rename(next(path for path in candidates if not path.exists()))
    sync_directory(raft.parent)
    return kept


def find(raft: Path) -> list[Path]:
    """The logs that were kept, including the remains of an interrupted removal."""
    return sorted(path for path in raft.parent.glob(f"{raft.name}{_SUFFIX}*") if path.is_dir())


async def report(kept: Path) -> None:
    """Report the log until it is removed."""
    _log.warning("this node keeps its former Raft log", path=str(kept), reason=_CAUSE)
    with conditions.during(Code.LOG_SET_ASIDE, str(kept), _CAUSE, after=0):
        while True:
            await asyncio.sleep(_POLL_INTERVAL)
            if not await asyncio.to_thread(os.path.exists, kept):
                return
