"""A working tree that cannot be deleted."""

import asyncio
import os
import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest

from flota.base.background import cancel
from flota.manager.controllers.git_sync import working_trees


async def test_a_failed_deletion_is_logged_once_and_retried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (rm := tmp_path / "rm").write_text(
        f'#!/bin/sh\necho >>"$0.calls"\n[ $(wc -l <"$0.calls") -gt 3 ] && exec {shutil.which("rm")} "$@"\n'
        "yes Read-only file system | head -n 10000 >&2; exit 1\n"
    )
    rm.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(working_trees, "_CHECK_INTERVAL", 0.01)
    monkeypatch.setattr(working_trees, "_log", log := Mock(), raising=False)
    (files := tmp_path / "checkouts/tree/files").mkdir(parents=True)
    running = asyncio.create_task(working_trees.WorkingTrees(tmp_path / "checkouts", bool).run())
    try:
        async with asyncio.timeout(30):
            while files.exists():  # noqa: ASYNC110 - a deletion has no event
                await asyncio.sleep(0.05)
    finally:
        await cancel(running)
    assert [call.kwargs["reason"] for call in log.warning.mock_calls] == ["Read-only file system"]
