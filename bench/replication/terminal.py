"""Answers the prompts of an interactive command."""

import os
import select
import subprocess
import sys
from pathlib import Path

from bench.replication.example import StepFailed
from bench.replication.swarm import TIMEOUT, Swarm


def converse(swarm: Swarm, command: str, dialogue: list[tuple[str, str]]) -> None:
    """Run a command of the guide on a terminal, and type each line after its prompt. Raises StepFailed."""
    argv = [str(Path(sys.executable).with_name("flota")), *swarm.guide.arguments(command, {})]
    environment = os.environ | swarm.manager().environment()
    keyboard, terminal = os.openpty()
    process = subprocess.Popen(argv, stdin=terminal, stdout=terminal, stderr=terminal, env=environment)
    os.close(terminal)
    shown = b""
    try:
        for prompt, line in dialogue:
            shown = b""
            while prompt.encode() not in shown:
                if not select.select([keyboard], [], [], TIMEOUT)[0]:
                    raise TimeoutError(f"no prompt {prompt!r}")
                shown += os.read(keyboard, 4096)
            os.write(keyboard, f"{line}\r".encode())
        if status := process.wait(TIMEOUT):
            raise StepFailed(f"{command}: exit status {status}")
    except (OSError, subprocess.TimeoutExpired) as error:
        raise StepFailed(f"{command}: {error}, after {shown!r}") from None
    finally:
        process.kill()
        process.wait()
        os.close(keyboard)
