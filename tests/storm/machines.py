"""A storm's lab. Each node has a wall clock, a disk and a memory limit of its own, so faults can hit them.

A node's state directory is an ext4 file system on a loop device. The mounts exist only in the storm's mount namespace,
and a node's log is outside its disk, so that no fault loses evidence.
"""

import fcntl
import json
import os
import shutil
import struct
import subprocess
import tempfile
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from unittest import mock

from flota.lab import Lab, cgroups, kernel, layout, machine, network
from tests.cluster import labs
from tests.cluster.waiting import wait_until
from tests.cluster.wireguard_clock import set_wireguard_clock
from tests.storm import image

NODES = ("m1", "m2", "m3", "w1", "w2", "w3")
_INJECTION = Path(__file__).with_name("injection")
# The file behind a disk is sparse.
_DISK_SIZE = 24 << 30
# linux/fs.h and linux/ext4.h. A shutdown without a flush of the journal drops everything that was not synced.
_FREEZE, _THAW, _SHUTDOWN, _WITHOUT_FLUSH = 0xC0045877, 0xC0045878, 0x8004587D, 2


def isolate_mounts():
    """Give this process a private mount namespace. Call it before any thread starts."""
    kernel.unshare(kernel.CLONE_NEWNS)
    kernel.mount("none", "/", flags=kernel.MS_REC | kernel.MS_PRIVATE)


class Disk:
    def __init__(self, file, path):
        self._file, self._path = file, path
        with file.open("wb") as opened:
            opened.truncate(_DISK_SIZE)
        options = ("-m", "0", "-N", "200000", "-J", "size=32", "-E", "lazy_itable_init=1,lazy_journal_init=1")
        subprocess.run(["mkfs.ext4", "-q", *options, file], check=True)

    def mount(self):
        self._path.mkdir(parents=True, exist_ok=True)
        subprocess.run(["mount", "-o", "loop,noatime,noinit_itable", self._file, self._path], check=True)
        self._path.chmod(0o700)

    def unmount(self):
        """Unmount the disk and remove the mount point, which also detaches it in other nodes' mount namespaces."""
        # After a power loss, every call on the file system fails, including the check for a mount point.
        with suppress(OSError):
            kernel.detach(self._path)
        with suppress(FileNotFoundError):
            self._path.rmdir()
        wait_until(lambda: not subprocess.check_output(["losetup", "-j", self._file]), "the disk is released", step=0.2)

    def lose_power(self):
        self._control(_SHUTDOWN, _WITHOUT_FLUSH)

    @contextmanager
    def hanging(self):
        """Every write blocks, and the writer cannot be killed."""
        self._control(_FREEZE)
        try:
            yield
        finally:
            self._control(_THAW)

    @contextmanager
    def full(self):
        with tempfile.TemporaryFile(dir=self._path) as ballast:
            self._check(ballast.fileno())
            with suppress(OSError):
                os.posix_fallocate(ballast.fileno(), 0, _DISK_SIZE)
            yield

    def _control(self, request, argument=0):
        descriptor = os.open(self._path, os.O_RDONLY)
        try:
            self._check(descriptor)
            fcntl.ioctl(descriptor, request, struct.pack("I", argument))
        finally:
            os.close(descriptor)

    def _check(self, descriptor):
        """Raise unless the descriptor is on this disk. If the disk is not mounted, a fault would hit the host."""
        device = os.fstat(descriptor).st_dev
        backing = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/loop/backing_file")
        if not backing.exists() or backing.read_text().strip() != str(self._file):
            raise RuntimeError(f"{self._path} is not a disk of the lab")


class Machines:
    """The hardware of a lab's nodes."""

    def __init__(self, lab, folder, disks):
        self._lab, self._clocks, self.disks = lab, folder / "clocks", disks
        self._sync_time = folder / "sync-time"
        # Seconds by which all clocks have advanced.
        self._ahead = 0

    def date(self):
        """The Unix time on the nodes whose clocks are right."""
        return time.time() + self._ahead

    def advance_clocks(self, seconds):
        self._ahead += seconds
        for node in NODES:
            self._set_clock(node, self._ahead)

    def _set_clock(self, node, seconds_ahead):
        (self._clocks / "next").symlink_to(str(seconds_ahead))
        (self._clocks / "next").replace(self._clocks / node)
        set_wireguard_clock(self._lab.nodes[node], seconds_ahead)

    def power_off(self, *nodes):
        """The nodes lose power at the same time, and their disks lose the writes that were not synced."""
        # The end of a node's mount namespace does not flush its disk, because the storm still has it mounted.
        for node in nodes:
            network.cut(self._switch(), node)
        machine.kill(self._lab.name, nodes)
        for node in nodes:
            self.disks[node].lose_power()
            self._lab.kill(node)

    def power_on(self, node, without=""):
        """Start the node. If `without` is set, first delete that folder from the node's state directory."""
        self.disks[node].unmount()
        self.disks[node].mount()
        if without:
            shutil.rmtree(self._lab.nodes[node].disk / "flota" / without)
        self._lab.start(node)

    @contextmanager
    def wrong_clock(self, node, seconds_ahead):
        self._set_clock(node, self._ahead + seconds_ahead)
        try:
            yield
        finally:
            self._set_clock(node, self._ahead)

    @contextmanager
    def losing_packets(self, node, percent):
        rules = "".join(f'{side} "{node}" numgen random mod 100 < {percent} drop; ' for side in ("iifname", "oifname"))
        table = f"table bridge loss {{ chain forward {{ type filter hook forward priority 0; {rules}}}; }}"
        network.inside(self._switch(), ["nft", table])
        try:
            yield
        finally:
            network.inside(self._switch(), ["nft", "delete table bridge loss"])

    @contextmanager
    def limited_memory(self, node, spare):
        """Limit the node's cgroup to the memory that it cannot reclaim now, plus `spare` bytes."""
        name = layout.cgroup(self._lab.name, node)
        if (group := cgroups.ROOT / "memory" / name).exists():
            limit, unlimited, kinds = group / "memory.limit_in_bytes", "-1", ("total_rss", "total_shmem")
            used = int((group / "memory.kmem.usage_in_bytes").read_text())
        else:
            group = cgroups.ROOT / name
            limit, unlimited, kinds, used = group / "memory.max", "max", ("anon", "shmem", "kernel"), 0
        counters = dict(map(str.split, (group / "memory.stat").read_text().splitlines()))
        limit.write_text(str(used + spare + sum(int(counters.get(kind, 0)) for kind in kinds)))
        try:
            yield
        finally:
            limit.write_text(unlimited)

    @contextmanager
    def slow_syncs(self, seconds):
        """Delay every fsync and fdatasync of flota's processes, on all nodes."""
        self._sync_time.symlink_to(str(seconds))
        try:
            yield
        finally:
            self._sync_time.unlink()

    @contextmanager
    def throttled(self, nodes, percent):
        """Limit each node to this percentage of one core."""
        quota = str(round(percent * 1000))
        with ExitStack() as stack:
            for node in nodes:
                stack.enter_context(self._set(node, ("cpu.cfs_quota_us", quota, "-1"), ("cpu.max", quota, "max")))
            yield

    @contextmanager
    def paused(self, node):
        """Pause the node as a hypervisor does: it runs no process, and gets no packet."""
        frozen = self._set(node, ("freezer.state", "FROZEN", "THAWED"), ("cgroup.freeze", "1", "0"))
        self._lab.partition([node], [other for other in self._lab.nodes if other != node])
        with frozen:
            try:
                yield
            finally:
                self._lab.heal()

    @contextmanager
    def _set(self, node, version_1, version_2):
        """Change a setting of the node's cgroup. Each version has a file, a value, and the value to restore."""
        name = layout.cgroup(self._lab.name, node)
        group = cgroups.ROOT / version_1[0].partition(".")[0] / name
        file, value, default = version_1
        if not group.exists():
            group = cgroups.ROOT / name
            file, value, default = version_2
        (group / file).write_text(value)
        try:
            yield
        finally:
            (group / file).write_text(default)

    def _switch(self):
        return machine.find(self._lab.name)[layout.SWITCH]


@contextmanager
def booted(replacements, python=None, tls_clocks=False, small=False):
    """A swarm of three managers and three workers, as (lab, machines). A `small` one has m1, w1, w2 and only busybox.

    `replacements` are the seeded bugs, by module. `python` is the interpreter of another release for the nodes.
    With `tls_clocks`, the TLS libraries also read their node's clock; that needs a C compiler.
    """
    with ExitStack() as stack:
        # The lab's nodes see /var/tmp.
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="storm-nodes-", dir="/var/tmp")))
        (folder / "clocks").mkdir()
        (folder / "bugs.json").write_text(json.dumps(replacements))
        variables = {"PYTHONPATH": str(_INJECTION), "FLOTA_STORM_NODES": str(folder)}
        if tls_clocks:
            library = variables["LD_PRELOAD"] = str(folder / "time.so")
            subprocess.run(["cc", "-shared", "-fPIC", "-o", library, _INJECTION / "time.c"], check=True)
        stack.enter_context(mock.patch.dict(os.environ, variables))
        disks = {}
        nodes, size = (("m1", "w1", "w2"), (1, 2)) if small else (NODES, (3, 3))

        def furnish(root):
            for node in nodes:
                disks[node] = Disk(folder / f"{node}.disk", root / node / "flota")
                disks[node].mount()
                if python:
                    layout.set_interpreter(root / node, python)

        lab = stack.enter_context(Lab.up(f"storm{os.getpid()}", *size, furnish=furnish, forked=not python))

        @stack.callback
        def release_disks():
            machine.kill(lab.name)
            for disk in disks.values():
                disk.unmount()

        labs.fork_commands(lab)
        lab._form([] if small else [image.archive()], swarm=True, heartbeat=0, say=print)
        yield lab, Machines(lab, folder, disks)
