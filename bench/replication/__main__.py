"""The PostgreSQL example through planned changes and failures: `python -m bench.replication [--json]`.

stacks/examples/postgres is built and deployed unchanged on the three managers of a lab; base_image.py provides its
base. A client on a fourth node, which takes no other task, inserts a numbered row every 0.1 s (client.py).

* update: a deploy changes a variable of etcd and of PostgreSQL, which replaces all six members.
* drain: the primary's node is drained, and made active again. There is no spare node, so its members stop.
* rolling reboot: `flota node reboot` of the three nodes.
* node lost: the primary's node is killed, and booted only after the client has written again.
* power cut: the three nodes are killed at once, and booted after 5 s. A lab's nodes share this machine's page cache,
  so unsynced writes survive: this shows recovery, but not that the disks are synced.

A step ends when all members are ready again and the client writes. Nothing repairs the stack, so a step that does not
end within ten minutes needs a manual step, and ends the run. A step's gap is the longest time between two acknowledged
rows. After each step, every row that was ever acknowledged is looked up on each of the three members.

Needs root, mmdebstrap and dpkg-dev, and takes about ten minutes.
"""

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from bench.replication import base_image
from bench.swarm import note
from flota.lab import Lab, LabError

EXAMPLE = Path(__file__).resolve().parents[2] / "stacks/examples/postgres"
# The goal for planned changes, in seconds without a write.
MAX_PLANNED_GAP = 10
_NODES = ("m1", "m2", "m3")
_MEMBERS = ("postgres_pg.1", "postgres_pg.2", "postgres_pg.3")
_LIMIT = 600
_POWER_OFF_SECONDS = 5
_UPDATE = "services: {etcd: {environment: {VERSION: '2'}}, pg: {environment: {VERSION: '2'}}}"


class Result(NamedTuple):
    """`lost` counts the rows of this and earlier steps that some member lacks. `gap` and `duration` are in seconds."""

    planned: bool
    rows: int
    lost: int
    gap: float
    duration: float
    recovered: bool


class Database:
    """The example and its client in a lab. `folder` is shared with the nodes."""

    def __init__(self, lab: Lab, folder: Path) -> None:
        self._lab = lab
        self._folder = folder
        self._log = folder / "log"

    def deploy(self) -> None:
        self._flota("node", "update", "--reserved-for", "client", "w1")
        self._flota("stack", "deploy", "--build", "-c", f"{EXAMPLE}/compose.yml", "postgres")
        shutil.copy(Path(__file__).with_name("client.py"), self._folder)
        self._log.touch()
        flags = (
            "--name=client",
            "--user=0",
            "--constraint=node.reserved-for==client",
            "--network=postgres_default",
            "--secret=source=postgres_app-password,env=PGPASSWORD",
            f"--mount=type=bind,source={self._folder},target=/srv",
        )
        self._flota("service", "create", *flags, "flota-postgres:17", "python3", "/srv/client.py", "/srv/log")
        self._wait_for_a_write()

    def update(self) -> None:
        override = self._folder / "update.yml"
        override.write_text(_UPDATE)
        self._flota("stack", "deploy", "-c", f"{EXAMPLE}/compose.yml", "-c", str(override), "postgres")

    def drain(self) -> None:
        node = self._node_of_primary()
        self._flota("node", "update", "--availability", "drain", "--wait", node)
        self._wait_for_a_write()
        self._flota("node", "update", "--availability", "active", node)

    def reboot(self) -> None:
        """Run a rolling reboot. A lab's reboot command only switches a node off, so start each again."""
        self._flota("node", "reboot", "--detach", *_NODES)
        waiting = set(_NODES)

        def all_have_booted() -> bool:
            for node in _NODES:
                if not self._lab.nodes[node].running:
                    self._lab.start(node)
                    waiting.discard(node)
            return not waiting

        _wait_until(all_have_booted, "not every node has rebooted")

    def lose_node(self) -> None:
        node = self._node_of_primary()
        self._lab.kill(node)
        self._wait_for_a_write()
        self._lab.start(node)

    def cut_power(self) -> None:
        with ThreadPoolExecutor() as pool:
            list(pool.map(self._lab.kill, _NODES))
        time.sleep(_POWER_OFF_SECONDS)
        for node in _NODES:
            self._lab.start(node)

    def measure(self, step: Callable[[], None], *, planned: bool) -> Result:
        """Run a step, wait until the database has recovered, and compare its rows with the client's log."""
        start = time.time()
        try:
            step()
            _wait_until(self._is_whole, "not all members are ready")
            self._wait_for_a_write()
        except TimeoutError as error:
            note(str(error))
            recovered = False
        else:
            recovered = True
        end = time.time()
        acknowledged = self._acknowledged()
        times = [at for at in acknowledged.values() if start < at < end]
        gap = max(later - earlier for earlier, later in pairwise([start, *times, end]))
        lost = self._missing(set(acknowledged))
        return Result(planned, len(times), len(lost), round(gap, 1), round(end - start), recovered)

    def _flota(self, *arguments: str) -> str:
        return self._lab.nodes["m1"].flota(*arguments, timeout=_LIMIT)

    def _query(self, member: str, query: str) -> list[str]:
        return self._flota("exec", member, "psql", "-At", "-d", "app", "-c", query).split()

    def _node_of_primary(self) -> str:
        (primary,) = (member for member in _MEMBERS if self._query(member, "SELECT pg_is_in_recovery()") == ["f"])
        tasks = self._flota(
            "service", "ps", "-f", "desired-state=running", "--format", "{{.Name}} {{.Node}}", "postgres_pg"
        )
        return dict(map(str.split, tasks.splitlines()))[primary]

    def _is_whole(self) -> bool:
        """Whether all tasks run, every member of etcd answers, and a primary streams to both replicas."""
        replicas = "SELECT sync_state FROM pg_stat_replication WHERE state = 'streaming' ORDER BY 1"
        try:
            if self._flota("stack", "services", "--format", "{{.Replicas}}", "postgres").count("3/3") < 2:
                return False
            self._flota("exec", "postgres_etcd", "etcdctl", "endpoint", "health", "--cluster")
            return any(self._query(member, replicas) == ["async", "sync"] for member in _MEMBERS)
        except LabError:
            return False

    def _acknowledged(self) -> dict[int, float]:
        """Return the time of each acknowledged row, by its number."""
        lines = self._log.read_text().split("\n")[:-1]
        return {int(number): float(at) for at, number in map(str.split, lines)}

    def _wait_for_a_write(self) -> None:
        # One acknowledgement may have been on its way already.
        wanted = len(self._acknowledged()) + 2
        _wait_until(lambda: len(self._acknowledged()) >= wanted, "the client cannot write")

    def _missing(self, numbers: set[int]) -> set[int]:
        """Return the numbers that some member lacks, after the replicas have had time to apply them."""
        time.sleep(2)
        missing: set[int] = set()
        for member in _MEMBERS:
            missing |= numbers - set(map(int, self._query(member, "SELECT number FROM rows")))
        return missing


def _wait_until(condition: Callable[[], bool], otherwise: str) -> None:
    deadline = time.monotonic() + _LIMIT
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"{otherwise} after {_LIMIT} s")
        time.sleep(1)


def measure() -> dict[str, Result]:
    """Run the steps in one lab. Raises LabError, TimeoutError, CalledProcessError."""
    base = base_image.archive(EXAMPLE / "Dockerfile")
    results = {}
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder, Lab.up(f"b{os.getpid()}", 3, 1) as lab:
        lab.nodes["m1"].flota("image", "load", "-i", str(base))
        database = Database(lab, Path(folder))
        database.deploy()
        planned = {"update": database.update, "drain": database.drain, "rolling reboot": database.reboot}
        failures = {"node lost": database.lose_node, "power cut": database.cut_power}
        for name, step in (planned | failures).items():
            results[name] = database.measure(step, planned=name in planned)
            note(f"{name}: {results[name]}")
            if not results[name].recovered:
                break
    return results


def missed_goals(results: dict[str, Result]) -> list[str]:
    missed = []
    for name, result in results.items():
        if result.lost:
            missed.append(f"{name}: acknowledged rows are lost")
        if not result.recovered:
            missed.append(f"{name}: needs a manual step")
        if result.planned and result.gap > MAX_PLANNED_GAP:
            missed.append(f"{name}: more than {MAX_PLANNED_GAP} s without writes")
    return missed


def table(results: dict[str, Result]) -> str:
    lines = [f"{'step':<16}{'rows':>7}{'lost':>6}{'longest gap':>13}{'duration':>10}"]
    for name, one in results.items():
        lines.append(f"{name:<16}{one.rows:>7}{one.lost:>6}{one.gap:>11.1f} s{one.duration:>8.0f} s")
    return "\n".join([*lines, *(f"✗ {goal}" for goal in missed_goals(results))])


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.replication", description=__doc__.splitlines()[0])
    parser.add_argument("--json", action="store_true", help="one JSON object: {step: {rows, lost, gap, …}}")
    options = parser.parse_args()
    if os.geteuid() != 0:
        parser.error("root is needed to create namespaces and containers")
    # Exit as on ^C, which removes the lab.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        results = measure()
    except (LabError, TimeoutError, subprocess.CalledProcessError) as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    print(json.dumps({name: one._asdict() for name, one in results.items()}) if options.json else table(results))
    return 0


if __name__ == "__main__":
    sys.exit(main())
