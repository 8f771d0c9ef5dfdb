"""Checks of the machine: programs, kernel, control groups, disk, memory, clock, ports. Needs no daemon.

Kernel features are tested by using them in temporary namespaces, so a module that can be loaded counts as present.
Everything is read through a Machine, so that tests can fake one.
"""

import ctypes
import os
import re
import shutil
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from flota.admin.doctor.result import CheckResult, failure, ok, warning
from flota.base.files.file_systems import file_systems
from flota.base.processes import blocking_programs
from flota.base.processes.port_holders import holder
from flota.specs.limits import CGROUP_REMEDY
from flota.specs.messages.command_lines import shell_words
from flota.specs.networks.own_ports import OWN_PORTS, VXLAN
from flota.specs.syntax.units import format_size
from flota.v1.types_pb2 import NodeTunnels

GIB = 1 << 30
_TRIAL_SECONDS = 20.0
# Minimum versions: older ones lack features that flota uses; Debian 12 has newer ones.
_PROGRAMS = (
    ("crun", "crun --version", (1, 5)),
    ("conmon", "conmon --version", (2, 1)),
    ("nft", "nft --version", (1, 0)),
)
_CONTROLLERS = ("cpu", "memory", "pids")
# Return value of adjtimex(2) for a clock that is not synchronized.
_TIME_ERROR = 5
_SLOW_SYNC_SECONDS = 0.020


@dataclass
class Machine:
    """Paths to read and a way to run programs. The defaults are this machine's."""

    root: Path = Path("/")
    state: Path = Path("/var/lib/flota")
    # True if a node runs here, and is therefore expected to use flota's ports.
    in_swarm: bool = False
    run: Callable[[Sequence[str]], tuple[int, str]] = field(default=lambda command: _run(command))
    synchronised: Callable[[], bool] = field(default=lambda: _clock_is_synchronised())
    # The addresses of the swarm's other nodes; None if they are unknown.
    peers: Sequence[str] | None = None
    # The swarm's setting, which only a manager can read.
    node_tunnels: NodeTunnels.ValueType | None = None

    def read(self, path: str) -> str:
        """A file's text; empty when it does not exist."""
        with suppress(OSError):
            return (self.root / path.lstrip("/")).read_text(errors="replace")
        return ""


def _run(command: Sequence[str]) -> tuple[int, str]:
    try:
        done = blocking_programs.run(command, timeout=_TRIAL_SECONDS)
    except OSError as error:
        return 127, str(error)
    return done.code, done.output + done.errors


def _clock_is_synchronised() -> bool:
    # struct timex begins with `modes`; 0 = only read. It has at most 208 bytes.
    return int(ctypes.CDLL(None).adjtimex(ctypes.create_string_buffer(512))) != _TIME_ERROR


def checks(machine: Machine) -> list[CheckResult]:
    """All checks, in the order of the report."""
    found: list[CheckResult] = []
    for check in (versions, kernel, control_groups, disk, memory, clock, ports):
        found += check(machine)
    return found


def versions(machine: Machine) -> Iterator[CheckResult]:
    """Check the versions of Python and of the programs that flota uses for containers and networks."""
    python = ".".join(map(str, sys.version_info[:3]))
    yield ok("versions", f"Python {python}")
    for name, command, least in _PROGRAMS:
        status, output = machine.run(command.split())
        match = re.search(r"(?<!\d)(\d+)\.(\d+)(?:\.(\d+))?", output)
        if status or match is None:
            yield failure(
                "versions",
                f"{name} does not run",
                f"apt-get install {shell_words('nftables' if name == 'nft' else name)}",
            )
        elif (int(match[1]), int(match[2])) < least:
            needed = ".".join(map(str, least))
            yield warning("versions", f"{name} {match[0]} is older than {needed}", f"install {name} {needed} or newer")
        else:
            yield ok("versions", f"{name} {match[0]}")
    status, output = machine.run(["restic", "version"])
    if status:
        yield warning("versions", "restic does not run: this node can make no backups", "apt-get install restic")
    else:
        yield ok("versions", " ".join(output.split()[:2]))


_APPARMOR_PROFILES = "/sys/kernel/security/apparmor/profiles"
_NETDEV_CHAIN = "add table netdev try; add chain netdev try try { type filter hook ingress device lo priority 0; }"
# What overlay/firewall/admission.py needs.
_REDIRECTION = (
    "tc qdisc add dev lo clsact",
    "tc filter add dev lo egress bpf bytecode '1,6 0 0 0' action mirred ingress redirect dev lo",
    "nft 'table ip try { chain try { dup to 127.0.0.1 device lo; }; }'",
    "nft 'table netdev try { chain try { fwd to lo; }; }'",
)
# Each entry: feature name, test command, whether the feature is required, and the fix.
_TRIALS: tuple[tuple[str, Sequence[str], bool, str], ...] = (
    ("namespaces", ("unshare", "-n", "-m", "-u", "-i", "true"), True, "run as root, on a kernel with namespaces"),
    ("bridges", ("unshare", "-n", "ip", "link", "add", "try0", "type", "bridge"), True, "modprobe bridge"),
    ("veth", ("unshare", "-n", "ip", "link", "add", "try0", "type", "veth"), True, "modprobe veth"),
    (
        "VXLAN",
        ("unshare", "-n", "ip", "link", "add", "try0", "type", "vxlan", "id", "1", "dstport", "4789"),
        True,
        "modprobe vxlan",
    ),
    ("nftables", ("unshare", "-n", "nft", "add table inet try; add table bridge try"), True, "modprobe nf_tables"),
    (
        "nftables' netdev family",
        ("unshare", "-n", "nft", _NETDEV_CHAIN),
        False,
        "tasks here can forge addresses, and the node enforces no network policy: boot a kernel with NF_TABLES_NETDEV",
    ),
    (
        "packet redirection",
        ("unshare", "-n", "sh", "-c", " && ".join(_REDIRECTION)),
        False,
        "without it, a firewall delays new clients of published ports: install iproute2, and "
        "modprobe -a sch_ingress cls_bpf act_mirred nft_dup_ipv4 nft_dup_ipv6 nft_fwd_netdev",
    ),
    (
        "packet logging",
        ("unshare", "-n", "nft", "table inet try { chain try { log group 0; }; }"),
        False,
        "without it, tunnels open more slowly after a lost handshake, and may stay closed to a node whose clock was "
        "set back: modprobe -a nft_log nfnetlink_log",
    ),
    (
        "WireGuard",
        ("unshare", "-n", "ip", "link", "add", "try0", "type", "wireguard"),
        False,
        "traffic between nodes is slower without it: modprobe wireguard, or a kernel that has it",
    ),
)


def kernel(machine: Machine) -> Iterator[CheckResult]:
    """Kernel features for containers and overlay networks."""
    release = machine.read("/proc/sys/kernel/osrelease").strip()
    fine: list[str] = []
    if (
        re.search(r"\boverlay$", machine.read("/proc/filesystems"), re.MULTILINE)
        or not machine.run(("modprobe", "-n", "overlay"))[0]
    ):
        fine.append("overlayfs")
    else:
        yield failure("kernel", "overlayfs is missing", "images need it: modprobe overlay")
    if machine.read("/proc/sys/kernel/seccomp/actions_avail"):
        fine.append("seccomp")
    else:
        yield warning("kernel", "seccomp is missing", "containers are less confined without it")
    if not machine.read("/sys/module/apparmor/parameters/enabled").startswith("Y"):
        advice = "containers are less confined without it: boot a kernel with apparmor=1"
        yield warning("kernel", "AppArmor is not enabled", advice)
    elif machine.run(("apparmor_parser", "--version"))[0]:
        advice = "apt-get install apparmor, and restart the containers"
        yield warning("kernel", "containers have no AppArmor profile: there is no apparmor_parser", advice)
    elif machine.in_swarm and (loaded := machine.read(_APPARMOR_PROFILES)) and "flota-default (enforce)" not in loaded:
        advice = "systemctl restart flota; if that does not help: journalctl -u flota --grep AppArmor"
        yield warning("kernel", "the AppArmor profile flota-default is not enforced", advice)
    else:
        fine.append("AppArmor")
    for name, command, needed, advice in _TRIALS:
        if not machine.run(command)[0]:
            fine.append(name)
        elif needed:
            yield failure("kernel", f"{name} is missing", advice)
        else:
            yield warning("kernel", f"{name} is missing", advice)
    yield ok("kernel", f"{release}: {', '.join(fine)}")


def control_groups(machine: Machine) -> Iterator[CheckResult]:
    """Check for cgroup v2, or v1, with the controllers that resource limits need."""
    unified = machine.read("/sys/fs/cgroup/cgroup.controllers").split()
    if unified:
        missing = [name for name in _CONTROLLERS if name not in unified]
        word = "version 2"
    else:
        missing = [name for name in _CONTROLLERS if not (machine.root / "sys/fs/cgroup" / name).is_dir()]
        word = "version 1"
    if missing:
        yield failure(
            "cgroups",
            f"{word}, without {', '.join(missing)}",
            f"limits need them: {CGROUP_REMEDY}",
        )
    elif word == "version 1":
        yield warning("cgroups", "version 1", "works; version 2 kills containers more reliably: boot with systemd 247+")
    else:
        yield ok("cgroups", word)


def disk(machine: Machine) -> Iterator[CheckResult]:
    """Free space, inodes, and fsync latency: every change of the swarm waits for an fsync."""
    folder = machine.state
    while not folder.exists() and folder != folder.parent:
        folder = folder.parent
    yield from _free_space(folder)
    for mounted in file_systems(machine.state)[1:]:
        yield from _free_space(Path(mounted.directory))
    yield from _sync_time(folder)


def _free_space(folder: Path) -> Iterator[CheckResult]:
    try:
        usage = shutil.disk_usage(folder)
        nodes = os.statvfs(folder)
    except OSError as error:
        yield failure("disk", f"{folder}: {error.strerror}", "choose another --state-dir")
        return
    free = f"{format_size(usage.free)} of {format_size(usage.total)} free on {folder}"
    share = usage.free / usage.total if usage.total else 0
    if usage.free < GIB // 4:
        yield failure(
            "disk", free, "free some space (flota image prune): a manager stops writing when the disk is full"
        )
    elif usage.free < 2 * GIB or share < 0.05:
        yield warning("disk", free, "free some space (flota image prune)")
    else:
        yield ok("disk", free)
    if nodes.f_files and nodes.f_ffree / nodes.f_files < 0.05:
        yield warning(
            "disk", f"{nodes.f_ffree:,} of {nodes.f_files:,} inodes free", "many small files: flota image prune"
        )


def _sync_time(folder: Path) -> Iterator[CheckResult]:
    path = folder / f".flota-doctor-{os.getpid()}"
    times = []
    try:
        with path.open("wb", buffering=0) as file:
            for _ in range(9):
                file.write(b"x" * 512)
                begun = time.perf_counter()
                os.fdatasync(file.fileno())
                times.append(time.perf_counter() - begun)
    except OSError as error:
        yield warning("disk", f"nothing can be written to {folder}: {error.strerror}", "run flota doctor as root")
        return
    finally:
        path.unlink(missing_ok=True)
    median = sorted(times)[len(times) // 2]
    summary = f"an fsync takes {median * 1000:.1f} ms"
    if median > _SLOW_SYNC_SECONDS:
        yield warning(
            "disk", summary, "each change of the swarm waits for an fsync on most managers: use a faster disk"
        )
    else:
        yield ok("disk", summary)


def memory(machine: Machine) -> Iterator[CheckResult]:
    """Check the available memory."""
    found = dict(re.findall(r"^(\w+):\s+(\d+) kB", machine.read("/proc/meminfo"), re.MULTILINE))
    total, available = int(found.get("MemTotal", 0)) << 10, int(found.get("MemAvailable", 0)) << 10
    if not total:
        return
    summary = f"{format_size(available)} of {format_size(total)} available"
    if available < total // 20:
        yield warning(
            "memory", summary, "the kernel may kill containers soon: reserve and limit memory (--limit-memory)"
        )
    else:
        yield ok("memory", summary)


def clock(machine: Machine) -> Iterator[CheckResult]:
    """Check that the clock is synchronized: certificates and logs need the correct time."""
    now = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime())
    if machine.synchronised():
        yield ok("clock", f"{now}, synchronized")
    else:
        yield warning("clock", f"{now}, not synchronized", "apt-get install chrony, or timedatectl set-ntp true")


def ports(machine: Machine) -> Iterator[CheckResult]:
    """Whether flota's ports are free; checked only while no node runs here."""
    if machine.in_swarm:
        return
    listening = {"tcp": _listening(machine, "tcp", "0A"), "udp": _listening(machine, "udp", "07")}
    fine = True
    for own in OWN_PORTS:
        for port in sorted(listening[own.protocol].intersection(own.numbers)):
            by = holder(port, own.protocol, machine.root / "proc")
            if own is VXLAN and not by:
                # VXLAN in the kernel: several programs can share its port.
                continue
            if by and "\0-m\0flota.worker\0" in machine.read(f"/proc/{by.split()[-1]}/cmdline"):
                # The worker listens on the metrics port even when the node is not in a swarm.
                continue
            fine = False
            yield warning("ports", f"{port}/{own.protocol} taken by {by or 'another program'}", own.if_taken)
    if fine:
        yield ok("ports", "the ports that flota uses are free")


def _listening(machine: Machine, protocol: str, state: str) -> set[int]:
    lines: Iterable[str] = (
        line for name in (protocol, f"{protocol}6") for line in machine.read(f"/proc/net/{name}").splitlines()[1:]
    )
    fields = [line.split() for line in lines]
    return {int(each[1].rpartition(":")[2], 16) for each in fields if len(each) > 3 and each[3] == state}
