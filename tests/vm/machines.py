"""systemd-nspawn machines, built from Debian packages, that run their own systemd and share one network.

They serve vm-test, and the tests of machine-test that need whole machines but not their own kernel. `Machines` removes
everything on exit.
"""

import fcntl
import os
import re
import signal
import subprocess
import tempfile
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Self

from tests.vm.debian import CACHE, CHANNEL, ROOT, Transcript, Wrong, need, run, wait

# The machines' bridge is in a network namespace, out of reach of this machine's firewall. Each checkout has its own
# namespace, as it has its own lock.
NAMESPACE, BRIDGE = f"flotavm-{zlib.crc32(bytes(CACHE)):08x}", "flotavm0"
IN_NETWORK = ("nsenter", f"--net=/run/netns/{NAMESPACE}")
SUBNET = "10.213.90"
# Timeouts in seconds for a machine's shutdown, the critical part of a planned reboot; and for its boot, on a busy
# machine.
DOWN = 120
UP = 120
# State directories that must not be on an overlay file system, because they hold other overlays' upper directories.
STATES = ("flota", "docker", "containerd")
IMAGE = (
    "mkdir -p /tmp/root/bin && cp /bin/busybox /tmp/root/bin && ln -sf busybox /tmp/root/bin/sh && "
    "ln -sf busybox /tmp/root/bin/sleep && tar -C /tmp/root -cf - . | {} image import - busybox:latest"
)
SERVICE = (
    "flota service create --quiet --name web --replicas 2 --update-order start-first -p 8080:80 "
    "busybox:latest busybox httpd -f -p 80 -h /bin"
)
NODES = "flota node ls --format '{{.Hostname}} {{.Status}} {{.Availability}} {{.ManagerStatus}}'"
# Requests each address in turn until standard input ends; then prints the number of requests, and the errors.
REQUESTS = """
import itertools, select, sys, time, urllib.request
answers, failures, longest = 0, [], 0.0
slowness, headers = float(sys.argv[1]), {"Host": sys.argv[2]} if sys.argv[2] else {}
for url in itertools.cycle(sys.argv[3:]):
    if select.select([sys.stdin], [], [], 0.02 * slowness)[0]:
        break
    start = time.monotonic()
    try:
        request = urllib.request.Request(url, None, headers)
        answers += urllib.request.urlopen(request, timeout=5 * slowness).status == 200
    except OSError as error:
        failures.append(f"{time.strftime('%X')} {url}: {error}")
    longest = max(longest, time.monotonic() - start)
print(f"{answers} answers, {len(failures)} failures; the slowest took {longest:.2f} s", *failures[:9], sep="\\n")
"""
# systemd-networkd manages the address, as on a real machine: it may be set only after the daemon's start, and removed
# while it is still needed.
NETWORK = """[Match]
Name=host0
[Network]
Address={address}/24
Gateway={gateway}
IPv6AcceptRA=no
"""
# The installation command of docs/reference/installation.md, pointed at the test repository.
URL = f"http://{SUBNET}.1:8000"
INSTALL = f"wget -nv -O- {URL}/install.sh | sh -s"
# The parent of the machines' control groups.
CGROUPS = [
    root
    for root in map(Path, ("/sys/fs/cgroup/unified", "/sys/fs/cgroup/systemd", "/sys/fs/cgroup"))
    if (root / "cgroup.procs").exists()
]


def has_sys_resource() -> bool:
    """Whether root has CAP_SYS_RESOURCE here, as on a real machine."""
    status = Path("/proc/self/status").read_text()
    capabilities = int(re.search(r"^CapBnd:\s*([0-9a-f]+)$", status, re.MULTILINE)[1], 16)  # type: ignore[index]
    return bool(capabilities >> 24 & 1)


class Machine:
    """One booted machine."""

    def __init__(self, name: str, address: str, tree: Path, binds: dict[Path, str]) -> None:
        self.name, self.address, self.tree = name, address, tree
        self.leader = 0
        self._command = [
            *IN_NETWORK, "systemd-nspawn", "--quiet", "--boot", f"--directory={tree}",
            f"--machine=flotavm-{name}", f"--hostname={name}",
            "--register=no", "--keep-unit", "--console=pipe", f"--network-bridge={BRIDGE}", "--capability=all",
            "--system-call-filter=@keyring bpf mount", *(f"--bind-ro={here}:{there}" for here, there in binds.items()),
            *(f"--bind={tree.parent / name}:/var/lib/{name}" for name in STATES),
        ]  # fmt: skip
        self._process: subprocess.Popen[bytes] | None = None
        self._is_stopping = False

    def boot(self) -> float:
        """Boot the machine, and return the seconds until systemd has started everything."""
        self._is_stopping = False
        groups = [root / f"flotavm-{self.name}" for root in CGROUPS]
        for group in groups:
            group.mkdir(exist_ok=True)
        enter = "".join(f"echo $$ > {group}/cgroup.procs; " for group in groups)
        # The booted machine uses cgroup v2, even if this one does not.
        self._process = subprocess.Popen(
            ["sh", "-c", f'{enter}exec "$@"', "sh", *self._command],
            stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
            env=os.environ | {"SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1"},
        )  # fmt: skip
        return wait(f"{self.name} boots", self._is_up, UP)

    def _is_up(self) -> bool:
        assert self._process is not None
        children = Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children").read_text().split()
        self.leader = next((int(child) for child in children if self._is_init(child)), 0)
        if not self.leader:
            return False
        state = subprocess.run(
            [*self.enter(), "systemctl", "is-system-running"], capture_output=True, text=True
        ).stdout.strip()
        return state in ("running", "degraded")

    @staticmethod
    def _is_init(pid: str) -> bool:
        return "systemd" in Path(f"/proc/{pid}/cmdline").read_text().split("\0")[0]

    def enter(self) -> list[str]:
        """The prefix of commands that run in the machine."""
        path = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/srv/flota/bin"
        return ["nsenter", f"--target={self.leader}", "--all", "env", "-i", "-C", "/", path]

    def inside(self, *argv: str) -> str:
        """Run a command in the machine and return its output. Raises Wrong."""
        return run(*self.enter(), *argv)

    def journal(self) -> str:
        """The daemon's last log lines, for debugging."""
        show = ["journalctl", "--no-pager", "--unit=flota", "--lines=25", "--output=cat"]
        return subprocess.run([*self.enter(), *show], capture_output=True, text=True).stdout

    def begin_off(self) -> None:
        """Start a shutdown as `reboot` does. The machine stays off until `boot` is called."""
        if not self._is_stopping:
            self.inside("systemctl", "--no-block", "reboot")
            self._is_stopping = True

    def off(self) -> float:
        """Shut down; returns the seconds it took. Raises Wrong when that takes too long."""
        start = time.monotonic()
        self.begin_off()
        self.wait_until_off(DOWN)
        return time.monotonic() - start

    @property
    def is_off(self) -> bool:
        """Whether the machine is off. A machine that reboots stays off until `boot` is called."""
        return self._process is None or self._process.poll() is not None

    def wait_until_off(self, limit: float) -> None:
        """Wait until the machine is off. Raises Wrong after `limit` seconds."""
        assert self._process is not None
        try:
            self._process.wait(limit)
        except subprocess.TimeoutExpired:
            raise Wrong(f"{self.name} did not shut down within {limit:.0f} s\n{self.journal()}") from None
        self.cut()

    def cut(self) -> None:
        """Power the machine off hard, if it runs."""
        process, self._process = self._process, None
        if process is None:
            return
        if process.poll() is None:
            if self.leader:
                with suppress(ProcessLookupError):
                    os.kill(self.leader, signal.SIGKILL)
            with suppress(subprocess.TimeoutExpired):
                # This also removes the machine's end of the network link.
                process.wait(10)
            process.kill()
            process.wait()
        self.leader = 0
        for root in CGROUPS:
            wait(f"{self.name}'s control groups go", partial(remove_groups, root / f"flotavm-{self.name}"), 10)


def remove_groups(group: Path) -> bool:
    """Remove a cgroup and its children. This may fail for a moment after their last process has exited."""
    for below in sorted((path for path in group.rglob("*") if path.is_dir()), reverse=True):
        below.rmdir()
    if group.exists():
        group.rmdir()
    return True


class Client:
    """A client on the machines' network, outside the swarm.

    It serves the package repository and a mirror of the conda channel, and answers tasks on port 80.
    """

    namespace, address = NAMESPACE, f"{SUBNET}.1"
    _enter = ("ip", "netns", "exec", namespace)

    @contextmanager
    def present(self, repository: Path) -> Iterator[Self]:
        """Run the network and the client for the duration of the block."""
        run("ip", "netns", "add", self.namespace)
        try:
            for line in (
                # Without a MAC address of its own, a bridge changes it when machines come and go.
                f"link add {BRIDGE} address 02:00:00:00:90:01 up type bridge",
                f"addr add {self.address}/24 dev {BRIDGE}",
                "link set lo up",
            ):
                run(*IN_NETWORK, "ip", *line.split())
            with ExitStack() as servers:
                for command in (
                    ["busybox", "httpd", "-f", "-p", "80", "-h", "/bin"],
                    ["python3", "-m", "http.server", "--directory", str(repository)],
                    ["python3", "-m", "http.server", "--directory", str(CHANNEL), "8001"],
                ):
                    servers.enter_context(self.serving(command))
                yield self
        finally:
            run("ip", "netns", "del", self.namespace)

    @contextmanager
    def serving(self, command: Sequence[str]) -> Iterator[None]:
        """Run a server at the client's address during the block."""
        with subprocess.Popen([*self._enter, *command], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
            try:
                yield
            finally:
                server.kill()

    def reaches(self, url: str) -> bool:
        """Whether an address answers within two seconds."""
        ask = f"import urllib.request; urllib.request.urlopen({url!r}, timeout=2)"
        return not subprocess.run([*self._enter, "python3", "-c", ask], capture_output=True).returncode

    def get(self, url: str, host: str = "") -> str:
        """Return the body of an answer. `host` is the request's Host header. Raises Wrong."""
        header = [f"--header=Host: {host}"] if host else []
        return run(*IN_NETWORK, "wget", "-qO-", "--no-proxy", "--timeout=5", "--tries=1", *header, url)

    @contextmanager
    def asking(
        self, transcript: Transcript, urls: Sequence[str], host: str = "", slowness: int = 1
    ) -> Iterator[list[str]]:
        """Send requests one after the other during the block. Raises Wrong if one fails.

        `host` is their Host header. `slowness` multiplies the pause between them, and their timeout.
        After the block, the yielded list has the counts of the requests, and then the first failures.
        """
        lines: list[str] = []
        command = [*self._enter, "python3", "-c", REQUESTS, str(slowness), host, *urls]
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        ) as process:
            try:
                yield lines
            finally:
                summary = process.communicate(timeout=30 * slowness)[0]
                lines += summary.splitlines()
                transcript.say("  requests meanwhile: " + summary.strip().replace("\n", "\n  "))
        if " 0 failures" not in summary or summary.startswith("0 "):
            raise Wrong("requests failed")


class Machines:
    """A test network with a client, a package repository, and the machines that are booted on it."""

    def __init__(self, packages: Sequence[Path]) -> None:
        self._packages = packages
        self._stack = ExitStack()
        self._count = 0
        self.client = Client()

    def __enter__(self) -> Self:
        need({"mmdebstrap": "/usr/bin/mmdebstrap"})
        with ExitStack() as stack:
            stack.enter_context(_alone())
            self.where = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=CACHE)))
            if self._packages:
                self.publish(*self._packages)
            stack.enter_context(self.client.present(self.where / "repository"))
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def publish(self, *packages: Path) -> None:
        """Put packages into the repository."""
        # Sign with a test key, not with the release key.
        run(str(ROOT / "tools/deb/repository"), "--into", str(self.where / "repository"), "--url", URL,
            *map(str, packages), env={"HOME": str(self.where)})  # fmt: skip

    def boot(
        self, name: str, base: Path, binds: dict[Path, str] | None = None, prepare: Callable[[Path], None] | None = None
    ) -> Machine:
        """Boot a machine on an overlay over the root file system `base`, with `binds` mounted in it.

        `prepare` may change the machine's files first.
        """
        need({"systemd-container": "/usr/bin/systemd-nspawn"})
        self._count += 1
        address = f"{SUBNET}.{10 + self._count}"
        tree = self._stack.enter_context(disk(name, address, base, self.where))
        if prepare:
            prepare(tree)
        machine = Machine(name, address, tree, binds or {})
        self._stack.callback(machine.cut)
        machine.boot()
        return machine


@contextmanager
def _alone() -> Iterator[None]:
    """Hold the lock that allows only one test network at a time, and remove the remains of a killed run."""
    with (CACHE / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            print("· waiting until another run's machines are off", flush=True)
            fcntl.flock(lock, fcntl.LOCK_EX)
        if Path("/run/netns", Client.namespace).exists():
            run("ip", "netns", "del", Client.namespace)
        yield


@contextmanager
def tap(name: str) -> Iterator[str]:
    """Add a port to the bridge. Yields the value of -netdev, with the id "lan", for a QEMU that runs IN_NETWORK."""
    run(*IN_NETWORK, "ip", "tuntap", "add", name, "mode", "tap")
    try:
        run(*IN_NETWORK, "ip", "link", "set", name, "master", BRIDGE, "up")
        yield f"tap,id=lan,ifname={name},script=no,downscript=no"
    finally:
        run(*IN_NETWORK, "ip", "link", "del", name)


@contextmanager
def overlay(base: Path, where: Path) -> Iterator[Path]:
    """Mount a writable copy of `base` below `where`."""
    upper, work, merged = (where / part for part in ("upper", "work", "merged"))
    for folder in (upper, work, merged):
        folder.mkdir(parents=True)
    run("mount", "-t", "overlay", "overlay", "-o", f"lowerdir={base},upperdir={upper},workdir={work}", str(merged))
    try:
        yield merged
    finally:
        run("umount", "--recursive", str(merged))


@contextmanager
def disk(name: str, address: str, base: Path, where: Path) -> Iterator[Path]:
    """Mount a machine's root as an overlay over `base`, and create its separate state directories."""
    for state in STATES:
        (where / name / state).mkdir(parents=True)
    with overlay(base, where / name) as merged:
        (merged / "etc/hostname").write_text(f"{name}\n")
        # Add the hostname as Debian's installer does. Otherwise sudo would wait for DNS each time.
        with (merged / "etc/hosts").open("a") as hosts:
            hosts.write(f"127.0.1.1 {name}\n")
        (merged / "etc/environment").write_text(f"FLOTA_CONDA_CHANNEL=http://{Client.address}:8001\n")
        # Only the test repository is reachable. The machine already has the Debian packages that flota needs.
        for sources in [merged / "etc/apt/sources.list", *(merged / "etc/apt/sources.list.d").iterdir()]:
            sources.unlink(missing_ok=True)
        network = merged / "etc/systemd/network/10-host0.network"
        network.write_text(NETWORK.format(address=address, gateway=Client.address))
        run("chroot", str(merged), "systemctl", "enable", "--quiet", "systemd-networkd")
        if not has_sys_resource():
            # Use runc. crun raises a resource limit for cgroup v2 device rules, which root may not do here.
            (merged / "usr/bin/crun").unlink(missing_ok=True)
        yield merged


class Typing:
    """Runs commands on machines, and writes them to the transcript with their duration."""

    def __init__(self, transcript: Transcript) -> None:
        self.transcript = transcript
        self.say = transcript.say
        # Totals since the last reset.
        self.lines, self.seconds = 0, 0.0

    def __call__(self, machine: Machine, line: str, user: str = "") -> str:
        self.say(f"{machine.name}{'$' if user else '#'} {line}")
        start = time.monotonic()
        try:
            printed = machine.inside(*(("su", "-", user) if user else ("sh",)), "-c", line)
        except Wrong as wrong:
            raise Wrong(f"{wrong}\n{machine.journal()}") from None
        took = time.monotonic() - start
        self.lines += 1
        self.seconds += took
        for text in printed.splitlines():
            self.say(f"  {text}".rstrip())
        if took >= 1:
            self.say(f"  ({took:.0f} s)")
        return printed

    def until(self, what: str, check: Callable[[], bool], limit: float) -> None:
        """Wait, and record how long it took. Raises Wrong."""
        self.say(f"  {what} after {wait(what, check, limit):.1f} s")


def join(typed: Typing, first: Machine, others: Sequence[Machine]) -> None:
    """Install the repository's package on the machines, and form a swarm of managers."""
    typed(first, f"{INSTALL} swarm init")
    token = typed(first, "flota swarm join-token -q manager").strip()
    for machine in others:
        typed(machine, f"{INSTALL} swarm join --token {token} {first.address}")


def asked(*machines: Machine) -> list[str]:
    """Return the test service's URL on each machine."""
    return [f"http://{machine.address}:8080/busybox" for machine in machines]


def runs(machine: Machine, service: str, replicas: str) -> None:
    """Wait until the given number of a service's tasks run."""
    listed = ("flota", "service", "ls", "--filter", f"name={service}", "--format", "{{.Replicas}}")
    wait(f"{replicas} of {service} run", lambda: replicas in machine.inside(*listed), 90)


def reboot(typed: Typing, machine: Machine, manager: Machine) -> None:
    """Do a planned reboot, and wait until `manager` sees that the node accepts tasks again."""
    typed.say(f"{machine.name}# reboot")
    typed.say(f"  off after {machine.off():.0f} s")
    took = machine.boot()
    ready = ("flota", "node", "ls", "--format", "{{.Hostname}} {{.Status}} {{.Availability}}")
    took += wait("the node comes back", lambda: f"{machine.name} Ready Active" in manager.inside(*ready), 60)
    typed.say(f"  Ready again {took:.0f} s after it was switched on")
