"""Starting a container that crun has created: its first process waits for a byte in a FIFO."""

import os
import signal
from pathlib import Path

import pytest

from flota.worker.runtime.container import ContainerError
from flota.worker.runtime.execution.oci import Program


@pytest.fixture
def program(tmp_path: Path) -> Program:
    (tmp_path / "c").mkdir()
    os.mkfifo(tmp_path / "c/exec.fifo")
    made = Program(tmp_path)
    made.name = "crun"
    return made


async def test_start_writes_one_byte_to_the_fifo(program: Program) -> None:
    waits = os.open(program.state_root / "c/exec.fifo", os.O_RDONLY | os.O_NONBLOCK)
    signals = []
    await program.start("c", signals.append)
    program.finish_start("c", signals.append)
    assert (signals, program.started("c")) == ([signal.SIGSTOP, signal.SIGCONT], True)
    assert os.read(waits, 9) == b"\0"
    os.close(waits)


async def test_start_fails_if_the_process_has_already_exited(program: Program) -> None:
    with pytest.raises(ContainerError, match="ended before it was started"):
        await program.start("c", [].append)


async def test_start_fails_if_the_process_exits_just_before_the_write(
    program: Program, monkeypatch: pytest.MonkeyPatch
) -> None:
    waits = os.open(program.state_root / "c/exec.fifo", os.O_RDONLY | os.O_NONBLOCK)
    real_open = os.open

    def open_then_exit(*arguments):
        monkeypatch.undo()
        descriptor = real_open(*arguments)
        os.close(waits)
        return descriptor

    monkeypatch.setattr(os, "open", open_then_exit)
    with pytest.raises(ContainerError, match="ended before it was started"):
        await program.start("c", [].append)
