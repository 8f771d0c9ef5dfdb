"""A command that loses its terminal or its pipes."""

import os
import pty
import signal
import subprocess
import sys

import pytest

PROGRAM = """
import sys
from pathlib import Path
from flota.terminal.output.screen import echo, guarded
from flota.admin.take_over.terminal import outlive_terminal

with guarded():
    outlive_terminal(Path(sys.argv[1]))
    sys.stdin.read()
    echo("progress")
    echo("failure", err=True)
"""


@pytest.mark.parametrize("connect", [pty.openpty, os.pipe])
@pytest.mark.parametrize("hangs_up", [False, True])
def test_the_output_goes_to_the_announced_log_only_after_a_hang_up(tmp_path, connect, hangs_up):
    log = tmp_path / "s.log"
    ours, theirs = connect()
    command = [sys.executable, "-c", PROGRAM, str(log)]
    with (
        open(ours, "rb") as output,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=theirs, stderr=theirs) as process,
    ):
        os.close(theirs)
        # A terminal may get a long path on a line of its own.
        assert any(str(log).encode() in output.readline() for _ in range(2))
        if hangs_up:
            output.close()
            process.send_signal(signal.SIGHUP)
    assert process.returncode == 0
    assert (log.read_text() if log.exists() else "") == ("progress\nfailure\n" if hangs_up else "")
