"""One stack under steady load while another misbehaves: `python -m bench.neighbours [--only NAME…] [--seconds 15]`.

Needs root, haproxy, git and loop devices. Takes about three minutes. Exits with status 1 if a
misbehaviour did not take place, because that row is then meaningless.

The lab has a manager and a worker, each with 1 GiB of memory and an ext4 disk of 1 GiB. Nodes in a lab report the
memory of the whole machine, so the benchmark itself limits their containers to what the system reserve would leave of 1
GiB. On cgroup v1 it also moves each node's daemon into one CPU group, as systemd does.

The stack `bank` has two web servers behind a route and PostgreSQL on the worker, all with memory reservations. Each
request commits one update. The load is open-loop: 100 requests a second go to the manager on a fixed schedule. Latency
counts from the time a request was due, and a request fails after 10 seconds.

A quiet phase comes first. Each further phase runs from the operator's first command until its services are removed. It
lasts at least 15 seconds, and until there is evidence of the misbehaviour. In each phase, the operator:

- `passwords`: has six clients send ever new wrong passwords to a route with bcrypt at cost 12. Evidence: answers with
  status 401.
- `builds`: has three stacks follow a repository whose build never ends. Evidence: the builds' processes.
- `log`: writes log lines as fast as each node takes them. Evidence: the number of the last line.
- `memory`: leaks 150 MiB a second on each node, in small processes. Evidence: the kernel's count of OOM kills.
- `disk`: writes up to 100 MiB a second into a writable layer on each node. Evidence: an eviction, or a disk that is
  over 90 % full.
- `cpu`: runs 40 replicas of a busy loop. Evidence: running replicas.
- `replicas`: asks for 10,000 replicas. Evidence: running replicas.

Both nodes and the load share the machine's processors. "Stalled" is the share of the time in which some process of the
machine waited, from the kernel's pressure stall information.
"""

import argparse
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from bench import new_swarm
from bench.neighbours.load import Load
from bench.neighbours.misbehaviours import MISBEHAVIOURS, STACKS, Misbehaviour, Operator, until
from flota.lab import Lab
from flota.lab.cgroups import hierarchies
from flota.lab.layout import cgroup
from flota.specs.nodes.node_memory import system_reserve
from tests.storm import image

HOST = "bank.example"
_HERE = Path(__file__).resolve().parent
# The maximum seconds by which a phase is extended to wait for evidence of its misbehaviour.
_EVIDENCE_TIMEOUT = 45.0
_RESOURCES = ("cpu", "memory", "io")
_DATABASE = """
if [ ! -e /data/ready ]; then
  initdb --pgdata=/data/cluster --auth=trust --no-locale --no-sync --wal-segsize=1 >/dev/null || exit
  echo 'host all all all trust' >>/data/cluster/pg_hba.conf
  echo 'create table accounts as select generate_series(0, 99) id, 0 balance' |
    postgres --single -D /data/cluster postgres >/dev/null || exit
  touch /data/ready
fi
exec postgres -D /data/cluster -c listen_addresses='*' -c shared_buffers=16MB
"""


@dataclass(frozen=True)
class Row:
    """The results of one phase. `evidence` is empty if the misbehaviour did not take place."""

    phase: str
    requests: int
    failed: dict[str, int]
    restarts: int
    p50_ms: float
    p99_ms: float
    cpu_percent: float
    # The share of the time in which some process of the machine waited for each of _RESOURCES.
    stalled_percent: list[float]
    evidence: str


@contextmanager
def small_disk(lab: Lab, name: str, disk_mib: int, folder: Path) -> Iterator[None]:
    """Reboot the node with its state on a dedicated ext4 file system."""
    state, disk = lab.nodes[name].disk / "flota", folder / f"{name}.ext4"
    lab.kill(name)
    with disk.open("wb") as file:
        file.truncate(disk_mib << 20)
    # Do not use tmpfs, whose files would count as the node's memory.
    subprocess.run(["mkfs.ext4", "-q", "-m", "0", disk], check=True)
    old = state.rename(state.with_name("old"))
    state.mkdir()
    subprocess.run(["mount", "-o", "loop", disk, state], check=True)
    try:
        subprocess.run(["cp", "-a", f"{old}/.", state], check=True)
        lab.start(name)
        yield
    finally:
        subprocess.run(["umount", "--lazy", state], check=True)


def limit_memory(lab: Lab, total: int) -> None:
    """Limit each node to `total` bytes, and its containers as a worker does on a machine of that size.

    A worker in a lab sees the memory of the whole machine, so its own limit for the containers is too high.
    """
    trees = sorted(hierarchies(), key=lambda tree: tree.unified)
    tree = next(tree for tree in trees if tree.unified or "memory" in tree.options.split(","))
    limit = "memory.max" if tree.unified else "memory.limit_in_bytes"
    for name in lab.nodes:
        group = tree.path / cgroup(lab.name, name)
        (group / limit).write_text(str(total))
        (group / "flota" / limit).write_text(str(total - system_reserve(total, is_manager=name == "m1")))


def group_daemons(lab: Lab) -> None:
    """Move each node's own processes into one CPU group, as systemd does with `system.slice`.

    A lab does so only on cgroup v2. On v1 each of the daemon's threads would outweigh all containers together.
    """
    for tree in hierarchies():
        for name in lab.nodes if "cpu" in tree.options.split(",") else ():
            node = tree.path / cgroup(lab.name, name)
            (node / "system").mkdir()
            for pid in (node / "cgroup.procs").read_text().split():
                with suppress(ProcessLookupError):
                    (node / "system/cgroup.procs").write_text(pid)


def deploy_bank(lab: Lab, folder: Path) -> None:
    """Deploy two web servers and their database, each with a memory reservation."""

    def deploy(memory: str, **more: object) -> dict[str, object]:
        return {"resources": {"reservations": {"memory": memory}}, "update_config": {"monitor": "1s"}, **more}

    # The web server runs with this machine's Python.
    mounts = [f"{path}:{path}:ro" for path in ("/usr", "/lib", "/lib64") if Path(path).exists()]
    web = {
        "image": "busybox:latest",
        "command": ["/usr/bin/python3", "/srv/web.py"],
        "volumes": [*mounts, f"{_HERE}:/srv:ro"],
        "deploy": deploy("48M", replicas=2),
    }
    db = {
        "image": "storm/postgres:latest",
        "command": ["sh", "-c", _DATABASE],
        "volumes": ["data:/data"],
        "deploy": deploy("128M", placement={"constraints": ["node.role==worker"]}),
    }
    (folder / "bank.yml").write_text(json.dumps({"services": {"web": web, "db": db}, "volumes": {"data": {}}}))
    lab.nodes["m1"].flota("stack", "deploy", "-c", str(folder / "bank.yml"), "bank")
    lab.nodes["m1"].flota("service", "update", "--route-add", f"{HOST},port=8080", "bank_web")


def bank_tasks(operator: Operator) -> set[str]:
    return set(operator.flota("stack", "ps", "--quiet", "bank").split())


def processor_ticks() -> tuple[int, int]:
    """Return the busy time and the total time of this machine's CPUs, in ticks."""
    user, nice, system, idle, iowait, *rest = map(int, Path("/proc/stat").read_text().split()[1:9])
    busy = user + nice + system + sum(rest)
    return busy, busy + idle + iowait


def stalled_seconds() -> list[float]:
    """Return the kernel's pressure stall totals (Documentation/accounting/psi.rst), or [] if PSI is unavailable."""
    try:
        return [
            int(Path("/proc/pressure", name).read_text().split()[4].removeprefix("total=")) / 1e6 for name in _RESOURCES
        ]
    except OSError:
        return []


def run_phase(name: str, misbehaviour: Misbehaviour, operator: Operator, seconds: float, rate: float) -> Row:
    """Run one phase. The load lasts from the operator's first command until the operator's services are removed."""
    lab = operator.lab
    tasks, (busy, total) = bank_tasks(operator), processor_ticks()
    began, stalled = time.monotonic(), stalled_seconds()
    with Load(lab.nodes["m1"].address, HOST, rate) as load, misbehaviour(operator) as observe:
        time.sleep(seconds)
        evidence = until(observe, _EVIDENCE_TIMEOUT)
    busy_after, total_after = processor_ticks()
    took = time.monotonic() - began
    return Row(
        name,
        load.sent,
        dict(load.failures),
        len(bank_tasks(operator) - tasks),
        load.percentile_ms(50),
        load.percentile_ms(99),
        100 * (busy_after - busy) / (total_after - total),
        [100 * (after - before) / took for before, after in zip(stalled, stalled_seconds(), strict=True)],
        evidence,
    )


def measure(asked: argparse.Namespace) -> Iterator[Row]:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory(dir="/var/tmp")))
        lab = stack.enter_context(new_swarm.up(f"b{os.getpid()}", managers=1, workers=1, load=[image.archive()]))
        for name in lab.nodes:
            stack.enter_context(small_disk(lab, name, asked.disk, folder))
        m1 = lab.nodes["m1"]

        def is_up() -> bool:
            return all(node.flota("image", "ls", "--quiet", check=False) for node in lab.nodes.values()) and (
                m1.flota("node", "ls", "--format", "{{.Status}}", check=False).split() == ["Ready", "Ready"]
            )

        def answers() -> bool:
            with Load(m1.address, HOST, asked.rate) as load:
                time.sleep(1)
            return not load.failures

        if not until(is_up, 120):
            sys.exit("the nodes did not come back on their small disks")
        deploy_bank(lab, folder)
        group_daemons(lab)
        limit_memory(lab, asked.memory << 20)
        m1.flota(
            "user", "create", "ann", str(folder / "ann"), "--role", "operator", *(f"--stack={one}" for one in STACKS)
        )
        operator = Operator(lab, folder, asked.replicas)
        for name, misbehaviour in MISBEHAVIOURS.items():
            if name == "quiet" or name in asked.only:
                if not until(answers, 120):
                    sys.exit(f"bank does not answer before the phase {name}")
                yield run_phase(name, misbehaviour, operator, asked.seconds, asked.rate)


def line(row: Row, quiet: Row) -> str:
    failures = "".join(f"; {count} × {why}" for why, count in row.failed.items())
    stalled = "/".join(f"{percent:.0f}" for percent in row.stalled_percent)
    return (
        f"{row.phase:<10}{row.requests:>9}{sum(row.failed.values()):>7}{row.restarts:>9}"
        f"{row.p50_ms:>8.1f}{row.p50_ms / quiet.p50_ms:>6.1f}×{row.p99_ms:>8.1f}{row.p99_ms / quiet.p99_ms:>6.1f}×"
        f"{row.cpu_percent:>5.0f} %{stalled:>10} %  {row.evidence or 'DID NOT TAKE PLACE'}{failures}"
    )


def main() -> None:
    names = [name for name in MISBEHAVIOURS if name != "quiet"]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=names, default=names, help="the phases after the quiet one (all)")
    parser.add_argument("--seconds", type=float, default=15, help="of each phase (15)")
    parser.add_argument("--rate", type=float, default=100, help="requests a second (100)")
    parser.add_argument("--replicas", type=int, default=10_000, help="replicas that the operator requests (10000)")
    parser.add_argument("--memory", type=int, default=1024, help="MiB of each node (1024)")
    parser.add_argument("--disk", type=int, default=1024, help="MiB of each node (1024)")
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    asked = parser.parse_args()
    os.environ["PATH"] += f":{_HERE.parents[1] / '.cache/haproxy'}"
    rows: list[Row] = []
    if not asked.json:
        counts = f"{'phase':<10}{'requests':>9}{'failed':>7}{'restarts':>9}"
        print(f"{counts}{'p50 ms':>8}{'p99 ms':>15}{'CPU':>14}  stalled: {'/'.join(_RESOURCES)}")
    for row in measure(asked):
        rows.append(row)
        print(json.dumps(asdict(row)) if asked.json else line(row, rows[0]), flush=True)
    sys.exit(not all(row.evidence for row in rows))


if __name__ == "__main__":
    main()
