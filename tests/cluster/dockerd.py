"""A real dockerd on the machines of a lab, for comparisons with Docker."""

import os
import shlex
import subprocess
from collections.abc import Sequence
from pathlib import Path

from flota.lab import layout
from tests.needs import CACHE

_UNPACK = Path(__file__).parents[2] / "tools/setup/debian-13.sh"
_DEBIAN_13 = CACHE / "docker-13"
PACKAGES = ("docker.io", "docker-cli", "docker-buildx", "containerd")


def of_debian_13() -> tuple[Path, ...]:
    """Return the folders with Debian 13's Docker and with runc. Fetch Docker if it is missing. Raises RuntimeError."""
    if not (_DEBIAN_13 / "dockerd").exists():
        command = [str(_UNPACK), str(_DEBIAN_13), "/usr/sbin/dockerd", *PACKAGES]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            raise RuntimeError(f"Debian 13's Docker is unavailable: {done.stderr.strip()}")
    # Not the script's wrapper: dockerd starts itself again through /proc/self/exe, and Debian 12's libraries suffice.
    return _DEBIAN_13 / "root/usr/sbin", _DEBIAN_13 / "root/usr/bin", CACHE / "runc"


def chosen_programs() -> tuple[Path, ...]:
    """Return the folders in the variable DOCKERD_PATH, or else those of Debian 13's Docker."""
    folders = os.environ.get("DOCKERD_PATH", "").split(os.pathsep)
    return tuple(Path(folder).absolute() for folder in folders if folder) or of_debian_13()


def daemon_command(lab: str, programs: Sequence[Path] = ()) -> str:
    """Return the command that starts dockerd on a lab node, in place of flota's daemon.

    The folders in `programs` come before PATH, for dockerd and for the programs that it starts.
    """
    search_path = "".join(f"PATH={shlex.quote(str(folder))}:$PATH; " for folder in reversed(programs))
    return (
        f"{search_path}exec dockerd --data-root {layout.STATE}/{lab}/$(hostname)/docker --exec-root /run/docker "
        "--pidfile /run/docker.pid -H unix:///run/docker.sock"
    )


def isolated_daemon_command(lab: str, programs: Sequence[Path]) -> str:
    """Return the command for a dockerd beside flota. dockerd writes to /etc/docker and /opt, so it gets its own."""
    private = "for each in /etc/docker /opt; do [ ! -d $each ] || mount -t tmpfs none $each; done"
    return shlex.join(["unshare", "--mount", "sh", "-c", f"{private}; {daemon_command(lab, programs)} --dns 127.0.0.1"])
