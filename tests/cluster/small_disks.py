"""A lab node whose disk can be filled."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from flota.lab import Lab


@contextmanager
def small_disk(lab: Lab, name: str, size: str) -> Iterator[Path]:
    """Reboot the node with its state on a tmpfs of the given size."""
    disk = lab.nodes[name].disk / "flota"
    lab.kill(name)
    old = disk.rename(disk.with_name("old"))
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"mode=700,size={size}", "none", disk], check=True)
    try:
        subprocess.run(["cp", "-a", f"{old}/.", disk], check=True)
        lab.start(name)
        yield disk
    finally:
        subprocess.run(["umount", "--lazy", disk], check=True)
