"""Caches the series of usage_history.py in a file, so that they survive a restart. A damaged file is ignored."""

from __future__ import annotations

import asyncio
import base64
import json
import os
import tempfile
import zlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import structlog

from flota.dashboard.usage_history import Figures

_log = structlog.get_logger("dashboard")
_VERSION = 1
# The file is written every _PAUSE seconds, which bounds the data lost in a crash. A large file is written less often,
# to stay within _BYTES_PER_SECOND, because the disk also holds the Raft log.
_PAUSE, _BYTES_PER_SECOND = 30.0, 20_000


async def keep(figures: Figures, path: Path) -> None:
    """Write the file regularly, until cancelled."""
    size = 0
    while True:
        await asyncio.sleep(max(_PAUSE, size / _BYTES_PER_SECOND))
        size = await save(figures, path)


async def save(figures: Figures, path: Path) -> int:
    """Write the file. Return its size, or 0 on an error."""
    try:
        return await asyncio.to_thread(_write, figures.export(), path)
    except OSError as error:
        _log.warning("cannot keep the usage", path=str(path), reason=str(error))
        return 0


def load(figures: Figures, path: Path) -> None:
    """Load the stored series. Must be called before the first sample is added."""
    try:
        stored = json.loads(zlib.decompress(path.read_bytes()))
        if stored["version"] == _VERSION:
            figures.restore({key: [*map(base64.b64decode, lines)] for key, lines in stored["series"].items()})
    except FileNotFoundError:
        pass
    except (OSError, ValueError, KeyError, TypeError, AttributeError, zlib.error) as error:
        _log.warning("cannot read the earlier usage", path=str(path), reason=str(error))


def _write(series: Mapping[str, Sequence[bytes]], path: Path) -> int:
    texts = {key: [base64.b64encode(line).decode() for line in lines] for key, lines in series.items()}
    data = zlib.compress(json.dumps({"version": _VERSION, "series": texts}).encode(), 1)
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    # Use a unique temporary name: two dashboards of one user may write at the same time.
    descriptor, unfinished = tempfile.mkstemp(dir=path.parent, prefix=f"{path.name}.")
    try:
        with open(descriptor, "wb") as file:
            file.write(data)
        os.replace(unfinished, path)
    finally:
        with suppress(FileNotFoundError):
            os.unlink(unfinished)
    return len(data)
