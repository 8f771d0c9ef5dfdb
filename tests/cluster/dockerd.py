"""A real dockerd on the machines of a lab, for comparisons with Docker."""

import shlex
from collections.abc import Sequence
from pathlib import Path

from flota.lab import layout


def daemon_command(lab: str, programs: Sequence[Path] = ()) -> str:
    """Return the command that starts dockerd on a lab node, in place of flota's daemon.

    The folders in `programs` come before PATH, for dockerd and for the programs that it starts.
    """
    search_path = "".join(f"PATH={shlex.quote(str(folder))}:$PATH; " for folder in reversed(programs))
    return (
        f"{search_path}exec dockerd --data-root {layout.STATE}/{lab}/$(hostname)/docker --exec-root /run/docker "
        "--pidfile /run/docker.pid -H unix:///run/docker.sock"
    )
