"""A large log is polled only while it is written, and a flood is still rotated. Real files and inotify."""

import asyncio

import pytest

from flota.worker.logs import chain, rotation
from flota.worker.logs.rotation import Rotation, Rule

SIZE = 100 << 20


@pytest.mark.parametrize(("written", "is_rotated"), [(SIZE // 2, True), (100, False)])
async def test_the_first_write_to_a_quiet_log_is_measured_without_waiting_for_a_poll(
    tmp_path, monkeypatch, written, is_rotated
):
    log, measured, arranged = tmp_path / "log", asyncio.Queue(), asyncio.Event()
    log.touch()
    loop, measure, logs = asyncio.get_running_loop(), Rotation._measured, Rotation()
    monkeypatch.setattr(Rotation, "_measured", lambda *call: measure(*call) or measured.put_nowait(call[-1]))
    monkeypatch.setattr(chain, "arrange", lambda *_: loop.call_soon_threadsafe(arranged.set))
    monkeypatch.setattr(rotation, "_PERIOD", 0.01)
    await logs.start()
    try:
        async with asyncio.timeout(60):
            logs.follow("c", log, Rule(SIZE, 3))
            while logs._polled():
                await measured.get()
            monkeypatch.setattr(rotation, "_PERIOD", 3600.0)
            with log.open("ab") as file:
                file.truncate(written)
            while await measured.get() != written:
                pass
            if is_rotated:
                await arranged.wait()
        assert (arranged.is_set(), bool(logs._polled())) == (is_rotated, not is_rotated)
    finally:
        await logs.stop()
