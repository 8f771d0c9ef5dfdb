"""Packs a release's disks for these tests: python -m tests.released.making GIVEN.tar.xz MADE.tar.xz VERSION…

GIVEN has a tar of each node's disk: m1.tar, w1.tar, and locked-m1.tar for the lab with autolock. The program in the
busybox image is left out: disks.py puts this machine's own in its place.
"""

import subprocess
import sys
import tempfile
from pathlib import Path

from tests.released.disks import BUSYBOX, KEEPING, LABS


def main(archive: Path, made: Path, labs: list[str]) -> None:
    """Unpack the disks, empty the busybox binaries, and pack the disks again."""
    with tempfile.TemporaryDirectory() as scratch:
        given, disks = Path(scratch, "given"), Path(scratch, "disks")
        given.mkdir()
        subprocess.run(["tar", "-C", given, "-xJf", archive], check=True)
        folders = [LABS[lab].name for lab in labs]
        for lab, folder in zip(labs, folders, strict=True):
            managers, workers = LABS[lab].managers, LABS[lab].workers
            for node in [*(f"m{n + 1}" for n in range(managers)), *(f"w{n + 1}" for n in range(workers))]:
                disk = disks / folder / node
                disk.mkdir(parents=True)
                packed = given / (f"locked-{node}.tar" if folder == "locked" else f"{node}.tar")
                subprocess.run(["tar", "-C", disk, *KEEPING, "-xpf", packed], check=True)
                for program in disk.glob(BUSYBOX):
                    program.write_bytes(b"")
        command = ["tar", "-C", str(disks), "--sort=name", *KEEPING, "-cJf", str(made.absolute()), *folders]
        subprocess.run(command, check=True, env={"XZ_OPT": "-9e", "PATH": "/usr/bin:/bin"})


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3:])
