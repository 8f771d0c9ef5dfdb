"""`make machine-test`: tests that need a machine with its own kernel (QEMU with Debian's kernel).

    python -m tests.vm.qemu_stories [STORY …] [--transcript build/machine-test.txt]

A story is one test scenario. These run in QEMU, from tests/vm/guest:

    limits      cgroup v2 with every controller, with crun and runc
    systemd     the same, with systemd as the first process
    overlay     the kernel's WireGuard and SCTP
    lan         VLANs and ipvlan
    disk        a leader's disk returns EIO
    power       a power cut while a manager writes

These create their own machines:

    selections  apt's solver installs the package beside the usual selections of packages
    stock       a swarm of two machines as Debian 13's installer leaves them (stock.py)
    tunnels     their tunnel meets wrong ports, a firewall and a clock that is set back (stock_tunnels.py)
    shares      two stacks compete for the processor and the disk of such a machine
    routes      the memory of such machines after 100 changes of routes under open connections
    seeded-bug  `stock` must notice a bug in the systemd unit
    debian-12   `stock` on Debian 12, and apt replaces Debian's packages under requests
    upgrade     two such machines are upgraded from the latest release under requests
    readme      the README's lines on one such machine, on this machine's kernel (one_machine.py)
    growth      the same, with a second machine and an upgrade
    laptop      the commands of install.md, for three such machines without flota
    managers    three such managers stay ready during ten minutes of updates
    flows       the storm's checker of open connections and look-ups, on three such machines (stock_flows.py)
    balancing   the speed of virtual addresses and published ports, relative to Docker Swarm's (load_balancing.py)
    neighbours  flota next to Docker, ufw and nftables.service, on this machine's kernel (neighbours.py)
    firewalld   flota next to firewalld, likewise
    apparmor    the actions that the AppArmor profile denies to a container
    arm64       an emulated arm64 machine in a swarm of amd64 nodes

Everything is built from Debian packages, and the disk image is cached. The machines have no access
to other networks. The CPU is emulated: expect ten minutes per story, and more on a busy machine. Exits with status 1
if a check fails, and leaves nothing running.
"""

import argparse
import hashlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from tests.vm.apparmor import apparmor
from tests.vm.arm64 import arm64
from tests.vm.debian import CACHE, ROOT, Transcript, Wrong, debian_tree, need, package, run
from tests.vm.initrd import make_initial
from tests.vm.load_balancing import load_balancing
from tests.vm.machines import overlay
from tests.vm.neighbours import firewalld, neighbours
from tests.vm.one_machine import growth, one_machine
from tests.vm.selections import selections
from tests.vm.stock import debian_12, flows, from_laptop, managers, routes, seeded_bug, shares, stock, upgrade
from tests.vm.stock_tunnels import tunnels

STORIES = {
    "limits": "limits",
    "systemd": "limits",
    "overlay": "overlay",
    "lan": "lan",
    "disk": "disk",
    "power": "power",
}
# The stories that create their own machines.
WHOLE = {
    "selections": selections, "stock": stock, "neighbours": neighbours, "firewalld": firewalld, "apparmor": apparmor,
    "arm64": arm64, "seeded-bug": seeded_bug, "debian-12": debian_12, "upgrade": upgrade, "laptop": from_laptop,
    "shares": shares, "routes": routes, "balancing": load_balancing, "managers": managers,
    "readme": one_machine, "growth": growth, "flows": flows, "tunnels": tunnels,
}  # fmt: skip
# The number of acknowledged writes to wait for before the power is cut.
WRITES = 40
# Packages in addition to a normal node's: the kernel, and the tools that the stories use.
PACKAGES = ("linux-image-cloud-amd64", "dmsetup", "e2fsprogs", "iperf3", "iputils-ping")
# The pure Python packages that the stories import, copied from the development environment.
LIBRARIES = ("_pytest", "iniconfig", "packaging", "pluggy", "py.py", "pygments", "pytest")
# A minimal init script, which boots faster in the stories that do not need systemd.
FIRST = """#!/bin/sh
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root
mount -t proc proc /proc; mount -t sysfs sysfs /sys; mount -t cgroup2 cgroup2 /sys/fs/cgroup
mount -t tmpfs tmpfs /run; mount -t tmpfs tmpfs /tmp; mkdir -p /dev/pts /run/netns; mount -t devpts devpts /dev/pts
ln -sf /proc/self/fd /dev/fd; ip link set lo up; sysctl -e -q -p /usr/lib/sysctl.d/60-flota.conf
exec /story/tell
"""
TELL = """#!/bin/sh
export PYTHONPATH=/story:/story/site PYTHONDONTWRITEBYTECODE=1
for word in $(cat /proc/cmdline); do case $word in story=*) story=${word#*=} ;; esac; done
cd /story; echo "STORY # Linux $(uname -r), up after $(cut -d' ' -f1 /proc/uptime) s"
/usr/lib/flota/current/bin/python -m tests.vm.guest.$story 2>&1; echo "STORY status $?"
sync; busybox poweroff -f
"""
UNIT = """[Unit]
After=basic.target
[Service]
StandardOutput=tty
TTYPath=/dev/ttyS0
ExecStart=/story/tell
"""
LIMIT = 3600


def image() -> tuple[Path, Path, Path]:
    """Return the kernel, initrd and disk of a machine on which provision.sh has installed flota."""
    base, made = debian_tree("machine", PACKAGES), package()
    [kernel] = base.glob("boot/vmlinuz-*")
    digest = hashlib.sha256((CACHE / "machine.packages").read_bytes() + Path(__file__).read_bytes())
    for file in (made, ROOT / "vagrant/provision.sh", ROOT / "tests/vm/initrd.py"):
        digest.update(file.name.encode() + file.read_bytes())
    disk, initial = (CACHE / f"machine-{digest.hexdigest()[:16]}.{kind}" for kind in ("ext4", "initrd"))
    if not disk.exists():
        for old in [*CACHE.glob("machine-*.ext4"), *CACHE.glob("machine-*.initrd")]:
            old.unlink()
        with tempfile.TemporaryDirectory(dir=CACHE) as scratch:
            make_initial(kernel, base / "bin/busybox", Path(scratch), initial)
        with tempfile.TemporaryDirectory(dir=CACHE) as scratch:
            make_disk(base, made, Path(scratch), disk)
    return kernel, initial, disk


def make_disk(base: Path, made: Path, scratch: Path, target: Path) -> None:
    """Build the disk image: Debian, flota, and the scripts that run a story."""
    with overlay(base, scratch) as root:
        (root / "flota").mkdir()
        shutil.copy(ROOT / "vagrant/provision.sh", root / "flota")
        shutil.copy(made, root / "flota/flota.deb")
        if not (root / "dev/fd").exists():
            (root / "dev/fd").symlink_to("/proc/self/fd")
        run("mount", "-t", "proc", "proc", str(root / "proc"))
        run("chroot", str(root), "/flota/provision.sh", "--deb", "/flota/flota.deb", "--files")
        run("chroot", str(root), "systemctl", "disable", "-q", "flota")
        # A getty would hang up the serial console, to which the story writes.
        run("chroot", str(root), "systemctl", "mask", "-q", "serial-getty@ttyS0")
        run("umount", str(root / "proc"))
        shutil.rmtree(root / "flota")
        (root / "story/site").mkdir(parents=True)
        for name, text in (("first", FIRST), ("tell", TELL)):
            (root / "story" / name).write_text(text)
            (root / "story" / name).chmod(0o755)
        [packages] = ROOT.glob(".venv/lib/python3*/site-packages")
        for name in LIBRARIES:
            copy(packages / name, root / "story/site" / name)
        (root / "etc/systemd/system/story.service").write_text(UNIT)
        wants = root / "etc/systemd/system/multi-user.target.wants"
        wants.mkdir(exist_ok=True)
        (wants / "story.service").symlink_to("/etc/systemd/system/story.service")
        # An emulated CPU needs longer timeouts.
        slow = root / "etc/systemd/system.conf.d/slow.conf"
        slow.parent.mkdir(exist_ok=True)
        slow.write_text("[Manager]\nDefaultTimeoutStartSec=900\n")
        run("mke2fs", "-q", "-t", "ext4", "-F", "-d", str(root), str(target), "4G")


def copy(source: Path, target: Path) -> None:
    if source.is_dir():
        shutil.copytree(source, target, ignore=shutil.ignore_patterns("__pycache__"))
    elif source.exists():
        shutil.copy(source, target)


def tests_into(disk: Path, scratch: Path) -> Path:
    """Return a copy of the disk image that contains the current tests, and the tools that they import."""
    own = scratch / "root.ext4"
    run("cp", "--sparse=always", str(disk), str(own))
    place = scratch / "mounted"
    place.mkdir()
    run("mount", "-o", "loop", str(own), str(place))
    try:
        for folder in ("tests", "tools"):
            copy(ROOT / folder, place / "story" / folder)
    finally:
        run("umount", str(place))
    return own


class Machine:
    """One QEMU machine with dedicated disks. It may be booted more than once."""

    def __init__(self, story: str, made: tuple[Path, Path, Path], scratch: Path) -> None:
        kernel, initial, disk = made
        own, state, self.console = tests_into(disk, scratch), scratch / "state.raw", scratch / "console"
        with state.open("wb") as file:
            file.truncate(600 << 20)
        line = (
            "console=ttyS0 root=/dev/vda rw quiet loglevel=3 systemd.show_status=0 mitigations=off no_timer_check "
            f"apparmor=0 audit=0 story={STORIES[story]} first={'/sbin/init' if story == 'systemd' else '/story/first'}"
        )
        self._command = [
            "nice", "-n", "5", "qemu-system-x86_64", "-accel", "tcg,thread=multi,tb-size=512",
            "-cpu", "max,la57=off", "-smp", "2",
            "-m", "1024", "-nodefaults", "-display", "none", "-no-reboot", "-serial", f"file:{self.console}",
            "-kernel", str(kernel), "-initrd", str(initial), "-append", line, "-device", "virtio-rng-pci",
            *(word for file in (own, state) for word in ("-drive", f"file={file},if=virtio,format=raw")),
        ]  # fmt: skip

    def lines(self) -> Iterator[str]:
        """Boot the machine, and yield its story's output until it is off. Closing the iterator cuts the power."""
        self.console.write_text("")
        deadline = time.monotonic() + LIMIT
        with subprocess.Popen(self._command, stdin=subprocess.DEVNULL) as process, self.console.open(
            errors="replace"
        ) as shown:  # fmt: skip
            try:
                rest = ""
                while True:
                    ended = process.poll() is not None
                    *whole, rest = (rest + shown.read()).split("\n")
                    for line in whole:
                        if words := line.partition("STORY ")[2].rstrip():
                            yield words
                    if ended:
                        return
                    if time.monotonic() > deadline:
                        raise Wrong(f"the machine did not end within {LIMIT} s")
                    time.sleep(0.2)
            finally:
                process.kill()


def tell(transcript: Transcript, story: str, machine: Machine) -> None:
    """Run a story on a machine. Raises Wrong."""
    transcript.say(f"\n### {story}")
    start, status = time.monotonic(), "none"
    acknowledged: set[str] = set()
    if story == "power":
        with closing(machine.lines()) as lines:
            for words in lines:
                if words.startswith("acknowledged "):
                    acknowledged.add(words.split()[1])
                else:
                    transcript.say(f"  {words}")
                if len(acknowledged) == WRITES:
                    break
        transcript.say(f"  power is cut after {len(acknowledged)} acknowledged writes, and comes back")
    for words in machine.lines():
        if words.startswith("status "):
            status = words.removeprefix("status ")
        elif words.startswith("found "):
            found = set(words.split()[1:])
            transcript.say(f"  {len(found)} writes are found, {len(acknowledged - found)} of the acknowledged are not")
            if not acknowledged or not acknowledged <= found:
                raise Wrong("acknowledged writes are lost")
        else:
            transcript.say(f"  {words}")
    if status != "0":
        kept = CACHE / f"{story}.console"
        shutil.copy(machine.console, kept)
        raise Wrong(f"{story} is not as it should be (status {status}, see {kept})")
    print(f"· {story}: {time.monotonic() - start:.0f} s", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    known = [*WHOLE, *STORIES]
    parser.add_argument("story", nargs="*", help=f"those alone: {', '.join(known)}")
    parser.add_argument("--transcript", type=Path, help="write what is printed to this file too")
    options = parser.parse_args()
    if unknown := set(options.story) - set(known):
        parser.error(f"unknown story {', '.join(sorted(unknown))}: {', '.join(known)}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    transcript, stories = Transcript(options.transcript), options.story or known
    start = time.monotonic()
    # The machines' files get their modes from this process.
    os.umask(0o022)
    try:
        for story in stories:
            if story in WHOLE:
                transcript.say(f"\n### {story}")
                WHOLE[story](transcript)
        translated(transcript, [story for story in stories if story in STORIES])
        transcript.say("\nmachine-test: everything is as it should be")
    except Wrong as wrong:
        transcript.say(f"\nmachine-test: {wrong}")
        return 1
    finally:
        transcript.say(
            f"machine-test: took {time.monotonic() - start:.0f} s, and {sum(os.times()[:4]):.0f} s of CPU time"
        )
    return 0


def translated(transcript: Transcript, stories: list[str]) -> None:
    """Run the stories that use the QEMU disk image."""
    if not stories:
        return
    need({
        "qemu-system-x86": "/usr/bin/qemu-system-x86_64",
        "mmdebstrap": "/usr/bin/mmdebstrap",
        "kmod": "/sbin/modprobe",
        "busybox-static": "/bin/busybox",
    })  # fmt: skip
    print("· making flota's package and a machine's disk (cached for the next time)", flush=True)
    made = image()
    transcript.say(f"# {made[0].name}, emulated by QEMU")
    for story in stories:
        with tempfile.TemporaryDirectory(dir=CACHE) as scratch:
            tell(transcript, story, Machine(story, made, Path(scratch)))


if __name__ == "__main__":
    sys.exit(main())
