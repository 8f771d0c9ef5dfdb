"""Builds the initrd for a machine that QEMU boots directly from a kernel file."""

import lzma
import re
import shutil
from pathlib import Path

from tests.vm.debian import run

INITIAL = """#!/bin/busybox sh
/bin/busybox mount -t devtmpfs dev /dev
for module in /modules/*; do /bin/busybox insmod $module; done
tries=0
until /bin/busybox mount -t ext4 /dev/vda /root 2>/dev/null; do
  tries=$((tries + 1)); [ $tries -lt 300 ] || exec /bin/busybox poweroff -f; /bin/busybox sleep 0.1
done
/bin/busybox mount -o move /dev /root/dev
# An unknown word of the command line is a variable here.
exec /bin/busybox switch_root /root ${first:-/sbin/init}
"""


def make_initial(kernel: Path, busybox: Path, top: Path, target: Path) -> None:
    """Build an initrd with busybox and the device modules for `kernel`, which must be inside its unpacked package."""
    base, version = kernel.parents[1], kernel.name.removeprefix("vmlinuz-")
    for folder in ("bin", "dev", "modules", "root"):
        (top / folder).mkdir()
    shutil.copy(busybox, top / "bin")
    seen: dict[str, None] = {}
    # ext4 loads crc32c when it mounts, although no module dependency lists it.
    for wanted in ("virtio_pci", "virtio_blk", "virtio_rng", "virtio_net", "crc32c_generic", "ext4"):
        shown = run("modprobe", "-S", version, "-d", str(base), "--show-depends", wanted)
        seen |= dict.fromkeys(re.findall(r"^insmod (\S+)", shown, re.MULTILINE))
    for number, module in enumerate(map(Path, seen)):
        data = lzma.decompress(module.read_bytes()) if module.suffix == ".xz" else module.read_bytes()
        (top / f"modules/{number:02}-{module.name.removesuffix('.xz')}").write_bytes(data)
    (top / "init").write_text(INITIAL)
    (top / "init").chmod(0o755)
    run("sh", "-c", f"cd '{top}' && find . | busybox cpio -o -H newc 2>/dev/null | gzip -1 > '{target}'")
