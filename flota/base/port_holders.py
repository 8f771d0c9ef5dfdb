"""Which process of this machine has a port, for error messages. Reads /proc; other users' need root."""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

_LISTEN = "0A"


def holder(port: int, protocol: str = "tcp", proc: Path = Path("/proc")) -> str:
    """ "dockerd, process 612"; empty if no process has it (the kernel itself may: VXLAN, WireGuard)."""
    sockets = {f"socket:[{inode}]" for inode in _inodes(port, protocol, proc)}
    for process in proc.glob("[0-9]*") if sockets else ():
        # It may end meanwhile, or be none of ours.
        with suppress(OSError):
            if any(os.readlink(one) in sockets for one in (process / "fd").iterdir()):
                return f"{(process / 'comm').read_text().strip()}, process {process.name}"
    return ""


def _inodes(port: int, protocol: str, proc: Path) -> Iterator[str]:
    """Sockets that have it, in the columns of proc(5): …, local address, remote address, state, …, inode."""
    for name in (protocol, f"{protocol}6"):
        with suppress(OSError):
            for line in (proc / "net" / name).read_text().splitlines()[1:]:
                words = line.split()
                if len(words) < 10 or int(words[1].rpartition(":")[2], 16) != port:
                    continue
                if protocol != "tcp" or words[3] == _LISTEN:
                    yield words[9]
