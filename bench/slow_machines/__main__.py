"""flota and Docker Swarm on slow machines: `python -m bench.slow_machines [--row ROW] [--only SIDE] [--no-thresholds]`.

Each trial boots three managers with default settings, starts a service, and slows the machines down. Each system's own
command line meanwhile changes a label and lists the nodes, in turns. A system *breaks* if a command fails, or if a task
on a live machine is stopped. A row's threshold is the first of its levels at which that happens. The time in
parentheses is that of the slowest command. Needs root.

The systems run one after the other. Slowness lasts 40 seconds, and delays syncs on tmpfs too.
`bench.slow_machines.lines` examines slow lines more closely.
"""

import argparse
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

from bench import new_swarm
from bench.comparison import newest_docker
from bench.docker_swarm import DockerNode, root_file_system
from bench.new_swarm import SIDES
from bench.notes import note
from bench.slow_machines.api_swarm import raft_term
from bench.slow_machines.slow_syncs import SlowSyncs
from bench.workload import until
from flota.lab import Lab, LabError, layout, machine
from tests.cluster.lines.queueing import Line
from tests.cluster.lines.relay import slow_lines, use_loss_based_congestion_control
from tests.storm.machines import Disk, Machines, isolate_mounts

_MANAGERS = ("m1", "m2", "m3")
_COMMAND_TIMEOUT = 120
# Seconds after a fault in which its late effects are still observed.
_AFTERMATH = 10
_PROGRAM = "/bin/sleep 86400"
_SLEEPER = f"--stop-grace-period 0s --no-resolve-image busybox:latest {_PROGRAM}"


@dataclass
class Outcome:
    commands: int = 0
    failed: int = 0
    slowest_command: float = 0
    elections: int = 0
    stopped: int = 0
    down: set[str] = field(default_factory=set)

    @property
    def is_broken(self) -> bool:
        return bool(self.failed or self.stopped)

    def __str__(self) -> str:
        counts = {"elections": self.elections, "nodes seen down": len(self.down), "healthy tasks stopped": self.stopped}
        parts = [f"{what}: {count}" for what, count in counts.items() if count]
        if self.failed:
            parts.append(f"{self.failed} of {self.commands} commands fail")
        return f"{'; '.join(parts) or 'calm'} ({self.slowest_command:.1f} s)"


class Trial:
    """One swarm under one fault. Commands go to a follower, and a fault of a single machine hits the other follower."""

    def __init__(self, side: str, lab: Lab, machines: Machines, syncs: SlowSyncs, seconds: float) -> None:
        self.side = side
        self.lab = lab
        self.machines = machines
        self.syncs = syncs
        self.seconds = seconds
        self.leader, self.client, self.victim = _MANAGERS
        self._outcome = Outcome()

    def _run(self, command: str, input: str = "") -> subprocess.CompletedProcess[str]:
        """Run a command outside the node, so that the client itself is not throttled."""
        node = self.lab.nodes[self.client]
        program = [str(newest_docker.client()), "-H", f"unix://{node.run_directory}/docker.sock"]
        if self.side != "swarm":
            program = [str(Path(sys.executable).with_name("flota")), "-H", node.host]
        argv = ["timeout", str(_COMMAND_TIMEOUT), *program, *shlex.split(command)]
        return subprocess.run(argv, input=input, capture_output=True, text=True, check=False)

    def must(self, command: str, input: str = "") -> str:
        done = self._run(command, input)
        if done.returncode:
            raise RuntimeError(f"{self.side}: {command}: {done.stderr.strip()}")
        return done.stdout

    def attempt(self, command: str, input: str = "") -> str:
        start = time.monotonic()
        done = self._run(command, input)
        self._outcome.slowest_command = max(self._outcome.slowest_command, time.monotonic() - start)
        self._outcome.commands += 1
        if done.returncode:
            self._outcome.failed += 1
            note(f"  {command}: {done.stderr.strip()[-200:] or 'timed out'}")
        return done.stdout

    def add_database(self) -> None:
        """Start a task with a volume. Only flota has leases."""
        lease = ",copies=2,on-loss=copy" if self.side != "swarm" else ""
        self.must(f"service create -q --name db --mount source=data,target=/data{lease} {_SLEEPER}")

    def start(self) -> None:
        self.must(f"service create -q --name steady --replicas 3 {_SLEEPER}")
        listed = self.must("node ls --format '{{.ManagerStatus}} {{.Hostname}}'")
        # "Leader" sorts before "Reachable".
        self.leader, self.client, self.victim = (line.split()[1] for line in sorted(listed.splitlines()))
        self.must(f"service create -d --name labelled --replicas 0 {_SLEEPER}")

    @contextmanager
    def observed(self) -> Iterator[Outcome]:
        outcome, tasks, term, stop = self._outcome, self._running(), raft_term(self.lab), threading.Event()
        if {node for _, node in tasks} != set(_MANAGERS):
            raise RuntimeError(f"{self.side}: not every node runs a task before the fault")
        with ThreadPoolExecutor(1) as thread:
            commanding = thread.submit(self._command, stop)
            try:
                yield outcome
                time.sleep(_AFTERMATH)
            finally:
                stop.set()
            commanding.result()
        alive = {name for name, node in self.lab.nodes.items() if node.running}
        self._wait_until_ready(len(alive))
        outcome.stopped = sum(node in alive for _, node in tasks - self._running())
        outcome.down &= alive
        outcome.elections = raft_term(self.lab) - term

    def _command(self, stop: threading.Event) -> None:
        while not stop.wait(1):
            self.attempt(f"service update -d --label-add round={self._outcome.commands} labelled")
            listed = self.attempt("node ls --format '{{.Hostname}} {{.Status}}'")
            self._outcome.down.update(re.findall(r"(\w+) Down", listed))

    def _wait_until_ready(self, nodes: int) -> None:
        """A node learns that its tasks were replaced only when it is back."""

        def ready() -> bool:
            return self._run("node ls --format {{.Status}}").stdout.count("Ready") >= nodes

        if ready():
            return
        if until(ready) is None:
            raise RuntimeError(f"{self.side}: the nodes are not ready two minutes after the fault")
        time.sleep(_AFTERMATH)

    def _running(self) -> set[tuple[str, str]]:
        """Return the process ID and the node of each task, as the kernel lists them."""
        tasks: set[tuple[str, str]] = set()
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if (process / "cmdline").read_bytes().split(b"\0")[:-1] == _PROGRAM.encode().split():
                    groups = (process / "cgroup").read_text()
                    tasks |= {
                        (process.name, node) for node in _MANAGERS if layout.cgroup(self.lab.name, node) in groups
                    }
        return tasks


def _links(trial: Trial, milliseconds: float) -> Outcome:
    with (
        trial.observed() as outcome,
        trial.machines.throttled(_MANAGERS, 25),
        slow_lines(trial.lab, _MANAGERS) as lines,
    ):
        lines.set(Line(round_trip=milliseconds / 1000, loss=0.05).half())
        time.sleep(trial.seconds)
    return outcome


def _election(trial: Trial, seconds: float) -> Outcome:
    with trial.observed() as outcome, trial.syncs.taking(seconds, seconds):
        trial.lab.kill(trial.leader)
        time.sleep(trial.seconds)
    return outcome


def _disks(trial: Trial, seconds: float) -> Outcome:
    trial.add_database()
    with trial.observed() as outcome, trial.syncs.taking(0.4 * seconds, seconds):
        time.sleep(trial.seconds)
    return outcome


def _processor(trial: Trial, percent: float) -> Outcome:
    def stack(version: int) -> str:
        service = {"image": "busybox:latest", "command": f"/bin/sleep {90000 + version}", "stop_grace_period": "0s"}
        return json.dumps({"version": "3.8", "services": {f"s{number}": service for number in range(10)}})

    # Docker's deploy does not wait for its tasks.
    detach = "--detach" if trial.side != "swarm" else ""
    deploy = f"stack deploy {detach} --resolve-image never -c - shop"
    trial.must(deploy, stack(0))
    until(lambda: trial.must("stack services shop").count("1/1") == 10)
    with trial.observed() as outcome, trial.machines.throttled(_MANAGERS, percent):
        trial.attempt(deploy, stack(1))
        time.sleep(trial.seconds)
    return outcome


def _pauses(trial: Trial, seconds: float) -> Outcome:
    with trial.observed() as outcome:
        for interval in (0, _AFTERMATH):
            time.sleep(interval)
            with trial.machines.paused(trial.victim):
                time.sleep(seconds)
    return outcome


def _freeze(trial: Trial, seconds: float) -> Outcome:
    with trial.observed() as outcome, trial.machines.disks[trial.victim].hanging():
        trial.attempt(f"service create -d --name new --constraint node.hostname=={trial.victim} {_SLEEPER}")
        time.sleep(seconds)
    return outcome


@dataclass(frozen=True)
class Row:
    title: str
    fault: Callable[[Trial, float], Outcome]
    unit: str
    # From mild to severe. The table shows the outcome of the first.
    levels: tuple[float, ...]


ROWS = {
    "links": Row("round trips of {} and 5 % loss; a quarter of a core", _links, "ms", (150, 600, 2000)),
    "election": Row("fsync takes {}, and the leader is lost", _election, "s", (1.25, 5, 10)),
    "disks": Row("fsync takes up to {}, and at least 40 % of that", _disks, "s", (5, 10, 20)),
    "processor": Row("{} of a core, ten services redeployed", _processor, "%", (10, 5, 2)),
    "pauses": Row("a node is paused for {}, twice", _pauses, "s", (5, 10, 20)),
    "freeze": Row("a file system is frozen for {}", _freeze, "s", (10, 30, 60)),
}


@contextmanager
def _booted(side: str) -> Iterator[tuple[Lab, Machines]]:
    """Boot a swarm whose managers each have a file system of their own."""
    name = f"slow{os.getpid()}"
    disks: dict[str, Disk] = {}
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix=name, dir="/var/tmp")))

        def furnish(root: Path) -> None:
            for node in _MANAGERS:
                disks[node] = Disk(folder / node, root / node / ("flota" if side != "swarm" else "docker"))
                disks[node].mount()

        command = [] if side != "swarm" else ["/bin/sh", "-c", newest_docker.daemon_command(name)]
        lab = stack.enter_context(Lab.up(name, len(_MANAGERS), 0, command=command, furnish=furnish))
        for disk in disks.values():
            stack.callback(disk.unmount)
        stack.callback(machine.kill, name)
        use_loss_based_congestion_control(lab)
        if side != "swarm":
            new_swarm.load_images(lab)
            new_swarm.form(lab, new_swarm.OPTIONS[side])
        else:
            _form_docker_swarm([DockerNode(node) for node in lab.nodes.values()])
        yield lab, Machines(lab, folder, disks)


def _form_docker_swarm(nodes: list[DockerNode]) -> None:
    for node in nodes:
        node.wait_until_up()
        node.api.import_image_from_data(root_file_system(), repository="busybox", tag="latest")
    first, *others = nodes
    first.api.init_swarm(advertise_addr=first.address)
    token = first.api.inspect_swarm()["JoinTokens"]["Manager"]
    for node in others:
        node.api.join_swarm([f"{first.address}:2377"], token, advertise_addr=node.address)
    for node in nodes:
        node.api.close()


def _measure(side: str, row: Row, levels: tuple[float, ...], syncs: SlowSyncs, seconds: float) -> tuple[str, str]:
    """Return the outcome at the first level, and the threshold."""

    @cache
    def outcome_at(level: float) -> Outcome:
        with _booted(side) as (lab, machines):
            trial = Trial(side, lab, machines, syncs, seconds)
            trial.start()
            outcome = row.fault(trial, level)
        note(f"{SIDES[side]}: {row.title.format(f'{level:g} {row.unit}')}: {outcome}")
        return outcome

    mildest = outcome_at(levels[0])
    # A system that withstands the mildest and the most severe level is not tried in between.
    if not mildest.is_broken and not outcome_at(levels[-1]).is_broken:
        return str(mildest), f"not at {levels[-1]:g} {row.unit}"
    threshold = next(level for level in levels if outcome_at(level).is_broken)
    return str(mildest), f"at {threshold:g} {row.unit}"


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.slow_machines", description=__doc__.splitlines()[0])
    parser.add_argument("--row", choices=list(ROWS), action="append", help="only this row; may be repeated")
    parser.add_argument("--only", choices=list(SIDES), help="one side only")
    parser.add_argument("--no-thresholds", action="store_true", help="run only the first level of each row")
    parser.add_argument("--seconds", type=float, default=40, help="how long machines stay slow (default 40)")
    options = parser.parse_args()
    if not 0 < options.seconds <= 3600:
        parser.error(f"--seconds is {options.seconds:g}; more than 0 and up to 3600 are allowed")
    if os.geteuid() != 0:
        parser.error("root is needed: namespaces and containers are made")
    # Treat SIGTERM like Ctrl-C, so that the swarm is removed.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    sides = [side for side in SIDES if options.only in (None, side)]
    try:
        if "swarm" in sides:
            note(f"the peer is Docker {newest_docker.version()}")
        isolate_mounts()
        syncs = SlowSyncs()
        print("| |", *(f"{SIDES[side]} | breaks |" for side in sides))
        print("| --- |" + " --- | --- |" * len(sides))
        for row in (ROWS[name] for name in options.row or ROWS):
            levels = row.levels[:1] if options.no_thresholds else row.levels
            cells = [cell for side in sides for cell in _measure(side, row, levels, syncs, options.seconds)]
            print("|", " | ".join([row.title.format(f"{levels[0]:g} {row.unit}"), *cells]), "|", flush=True)
    except (LabError, RuntimeError) as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
