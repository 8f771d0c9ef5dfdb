"""Caches the series of usage_history.py in a file, so that they survive a restart. A damaged file is ignored.

The file is gzipped, and has a line of JSON for each key. Releases up to 0.6.0 wrote one JSON document with zlib.
"""

import asyncio
import base64
import gzip
import json
import os
import tempfile
import zlib
from array import array
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import structlog

from flota.dashboard.state.periods import COARSE_STEP, STEP
from flota.dashboard.state.time_series import SavedLine
from flota.dashboard.state.usage_history import Figures, new_lines

_log = structlog.get_logger("dashboard")
_HEADER = b'{"version": 2}\n'
_GZIP_MAGIC = b"\x1f\x8b"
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
        with path.open("rb") as file:
            is_gzip = file.read(len(_GZIP_MAGIC)) == _GZIP_MAGIC
        figures.restore(_read(path) if is_gzip else _read_version_1(path))
    except FileNotFoundError:
        pass
    except (OSError, EOFError, ValueError, KeyError, TypeError, AttributeError, zlib.error) as error:
        _log.warning("cannot read the earlier usage", path=str(path), reason=str(error))


def _read(path: Path) -> dict[str, list[SavedLine]]:
    series = {}
    with gzip.open(path) as file:
        if file.readline() != _HEADER:
            raise ValueError("the file has an unknown version")
        for key, lines in map(json.loads, file):
            series[key] = [SavedLine(int(step), int(samples), base64.b64decode(text)) for step, samples, text in lines]
    return series


def _read_version_1(path: Path) -> dict[str, list[SavedLine]]:
    """Convert series whose points are doubles: a step's number, followed by its values."""
    series = {}
    for key, texts in json.loads(zlib.decompress(path.read_bytes()))["series"].items():
        lines = new_lines(key)
        for line, step, text in zip(lines, (STEP, COARSE_STEP), texts, strict=False):
            numbers = array("d", base64.b64decode(text))
            # A minute had the sum of its requests, and now has the mean of its fine steps.
            scale = STEP / step if key.endswith(" requests") else 1
            for index in range(0, len(numbers), 1 + line.width):
                number, *values = numbers[index : index + 1 + line.width]
                line.add(number * step, [value * scale for value in values])
        series[key] = [line.export() for line in lines]
    return series


def _write(series: Mapping[str, Sequence[SavedLine]], path: Path) -> int:
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    # Use a unique temporary name: two dashboards of one user may write at the same time.
    descriptor, unfinished = tempfile.mkstemp(dir=path.parent, prefix=f"{path.name}.")
    try:
        with open(descriptor, "wb") as file, gzip.open(file, "wb", compresslevel=1) as packed:
            packed.write(_HEADER)
            for key, lines in series.items():
                encoded = [(line.last_step, line.samples, base64.b64encode(line.values).decode()) for line in lines]
                packed.write(json.dumps([key, encoded]).encode() + b"\n")
        os.replace(unfinished, path)
    finally:
        with suppress(FileNotFoundError):
            os.unlink(unfinished)
    return path.stat().st_size
