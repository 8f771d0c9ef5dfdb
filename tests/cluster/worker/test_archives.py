"""Archive uploads into a container that fail halfway. Needs root."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import uvloop

from flota.rpc.errors import InvalidArgument
from flota.worker.calls import archives


def test_data_that_arrives_after_an_archive_was_refused_is_discarded(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("no directory")

    async def parts() -> AsyncIterator[bytes]:
        for _ in range(20):
            yield b"\0" * 512
            # Give the helper process time to refuse the archive and exit.
            await asyncio.sleep(0.1)

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner, pytest.raises(InvalidArgument, match="director"):
        runner.run(archives.write(tmp_path, "/file", parts(), keep_kinds=False))
