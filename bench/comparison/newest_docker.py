"""Provides the newest Docker that Debian has, which is Debian 13's."""

import platform
import shutil
import subprocess
from pathlib import Path

from tests.needs import CACHE

_UNPACK = Path(__file__).parents[2] / "tools/setup/debian-13.sh"
_FOLDER = CACHE / "dockerd-13"


def must_be_unpacked() -> bool:
    """Whether this machine's own packages are older."""
    return platform.freedesktop_os_release().get("VERSION_CODENAME") == "bookworm"


def unpack() -> tuple[Path, ...]:
    """Return the folders with Debian 13's dockerd and containerd, and with Debian 12's runc. Raises RuntimeError."""
    if not (CACHE / "runc/runc").exists() and not shutil.which("runc"):
        raise RuntimeError("runc is missing (make setup fetches it)")
    if not (_FOLDER / "dockerd").exists():
        command = [str(_UNPACK), str(_FOLDER), "/usr/sbin/dockerd", "docker.io", "containerd"]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            raise RuntimeError(f"Debian 13's docker.io is unavailable: {done.stderr.strip()}")
    # Not the script's wrapper: dockerd starts itself again through /proc/self/exe, and Debian 12's libraries suffice.
    return _FOLDER / "root/usr/sbin", _FOLDER / "root/usr/bin", CACHE / "runc"
