"""Volume moves compared with rsync, and the time for which a sync cycle freezes a task.

    python -m bench.worker.volumes [--bytes 1g,10g] [--files 50000,500000] [--idle-files 1000000] [--postgres FILE]

The lab has two nodes and a volume that an idle task mounts. The baseline is `rsync -aHAXS` to an rsync daemon on the
other node, without encryption, followed by a sync of the target's disk. flota also encrypts, verifies and syncs. The
source disk is synced before both. The side "flota" has default settings, and "clear" has `--no-encrypt-networks`. Rows:

    rsync_s, move_s     the first copy; for flota, the whole `flota volume move` including the task's restart
    again_rsync_s       a second rsync, with nothing changed
    back_s              the move back to the first node, which has kept a copy
    away_s              downtime, from the request to stop the task until its replacement runs

With --postgres (an image archive with PostgreSQL and pgbench, named by --postgres-name), a database of --database bytes
moves while pgbench runs 100 transactions per second from another container. `gap_s` is the longest time between two
commits. The health check runs every 100 ms while the database starts.

With --idle-files, a service with `copies=2` appends to one file in a volume with that many idle files. `first_copy_s`
is the time until the first copy is recorded. `freezes_s` lists each sync cycle's freeze, from the worker's metrics.
"""

import argparse
import json
import os
import re
import shutil
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

from bench import new_swarm
from flota.lab import Lab, LabNode
from flota.specs.syntax.units import format_size, parse_size

_LIMIT = 3600.0
_LARGEST_FILE, _PIECE = 1 << 30, 16 << 20
_SMALL_FILE, _IN_DIRECTORY = 2048, 1000
# The database size per unit of pgbench's scale factor.
_BYTES_PER_SCALE = 15 << 20
_RSYNC_PORT = 8730
_CYCLES = 3
type Row = dict[str, object]


def large_files(size: int) -> Callable[[Path], None]:
    """Return a function that fills a directory with `size` random bytes, in files of up to 1 GiB."""

    def fill(data: Path) -> None:
        piece = os.urandom(_PIECE)
        for number, start in enumerate(range(0, size, _LARGEST_FILE)):
            length = min(_LARGEST_FILE, size - start)
            with (data / str(number)).open("wb") as file:
                for at in range(0, length, _PIECE):
                    file.write(piece[: length - at])

    return fill


def small_files(count: int) -> Callable[[Path], None]:
    """Return a function that fills a directory with `count` files of 2 KiB."""

    def fill(data: Path) -> None:
        for first in range(0, count, _IN_DIRECTORY):
            directory = data / str(first // _IN_DIRECTORY)
            directory.mkdir()
            parent = os.open(directory, os.O_RDONLY)
            for number in range(first, min(count, first + _IN_DIRECTORY)):
                file = os.open(str(number), os.O_WRONLY | os.O_CREAT, 0o666, dir_fd=parent)
                os.write(file, os.urandom(_SMALL_FILE))
                os.close(file)
            os.close(parent)

    return fill


def timed(node: LabNode, *command: str) -> tuple[float, str]:
    """Run a command on the node, and return its duration in seconds and its output."""
    began = time.monotonic()
    output = node.exec(command, timeout=_LIMIT).stdout
    return round(time.monotonic() - began, 2), output


def move(lab: Lab, name: str, node: str) -> tuple[float, float]:
    """Move a volume. Returns the total duration and the task's downtime, in seconds."""
    took, output = timed(lab.node("m1"), "flota", "volume", "move", "--quiet", name, node)
    away = re.search(r"away for ([\d.]+) s", output)
    if away is None:
        raise SystemExit(f"the task does not run after the move: {output}")
    return took, float(away[1])


def create(lab: Lab, name: str, *arguments: str) -> None:
    """Create a service that starts on m1 but has no placement constraint."""
    m1 = lab.node("m1")
    m1.flota("node", "update", "--availability", "pause", "w1")
    m1.flota("service", "create", "--quiet", "--update-monitor", "0s", "--name", name, *arguments, timeout=_LIMIT)
    m1.flota("node", "update", "--availability", "active", "w1")


def _start_rsync(node: LabNode) -> None:
    settings = f"uid = 0\ngid = 0\nuse chroot = no\n[target]\npath = {node.disk}/flota/rsync\nread only = no\n"
    (node.disk / "flota/rsyncd.conf").write_text(settings)
    daemon = f"rsync --daemon --config={node.disk}/flota/rsyncd.conf --address={node.address} --port={_RSYNC_PORT}"
    # The rsync daemon exits when its node is shut down.
    node.exec(["sh", "-c", f"{daemon} </dev/null >/dev/null 2>&1"])


def _beside_rsync(lab: Lab, name: str, fill: Callable[[Path], None]) -> Row:
    m1, w1 = lab.node("m1"), lab.node("w1")
    create(lab, name, "--init", "--mount", f"source={name},target=/data", "busybox", "sleep", "99999")
    fill(m1.disk / f"flota/volumes/{name}/_data")
    (w1.disk / "flota/rsync").mkdir()
    m1.exec(["sync", "-f", str(m1.disk)], timeout=_LIMIT)

    def rsync() -> float:
        target = f"rsync://{w1.address}:{_RSYNC_PORT}/target/"
        took = timed(m1, "rsync", "-aHAXS", "--numeric-ids", f"{m1.disk}/flota/volumes/{name}/_data/", target)[0]
        return round(took + timed(w1, "sync", "-f", str(w1.disk))[0], 2)

    first, again = rsync(), rsync()
    # Delete the directory later, because ext4 is slow to reuse recently freed inodes.
    (w1.disk / "flota/rsync").rename(w1.disk / "flota/rsynced")
    took, away = move(lab, name, "w1")
    back, _ = move(lab, name, "m1")
    m1.flota("service", "rm", name)
    w1.flota("volume", "rm", f"{name}.copy", timeout=_LIMIT)
    shutil.rmtree(w1.disk / "flota/rsynced")
    shutil.rmtree(m1.disk / f"flota/volumes/{name}/_data")
    (m1.disk / f"flota/volumes/{name}/_data").mkdir()
    ratio = round(took / first, 2)
    return {"rsync_s": first, "move_s": took, "ratio": ratio, "again_rsync_s": again, "back_s": back, "away_s": away}


def _freezes(node: LabNode) -> tuple[int, float]:
    """The number of freezes on the node so far, and their total seconds."""
    with urllib.request.urlopen(f"http://{node.address}:9324/metrics", timeout=60) as answer:
        found = dict(re.findall(r"^flota_worker_volume_pause_seconds_(count|sum) (\S+)", answer.read().decode(), re.M))
    return int(float(found.get("count", 0))), float(found.get("sum", 0))


def _beside_idle_files(lab: Lab, name: str, count: int) -> Row:
    m1 = lab.node("m1")
    m1.flota("volume", "create", "--node", "m1", name)
    small_files(count)(m1.disk / f"flota/volumes/{name}/_data")
    mount = f"source={name},target=/data,copies=2,every=5s"
    before, began = _freezes(m1), time.monotonic()
    create(lab, name, "--init", "--mount", mount, "busybox", "sh", "-c", "while sleep 0.1; do date >>/data/log; done")
    freezes: list[float] = []
    first_copy = 0.0
    while len(freezes) < _CYCLES or not first_copy:
        if time.monotonic() > began + _LIMIT:
            raise SystemExit(f"no copy after {_LIMIT:g} s; freezes: {freezes}")
        time.sleep(1)
        if (now := _freezes(m1))[0] > before[0]:
            freezes.append(round((now[1] - before[1]) / (now[0] - before[0]), 3))
            before = now
        is_awaited = bool(freezes) and not first_copy
        if (
            is_awaited
            and m1.flota("volume", "inspect", "--format", "{{range .Copies}}{{.TakenAt}}{{end}}", name).strip()
        ):
            first_copy = round(time.monotonic() - began, 1)
    m1.flota("service", "rm", name)
    return {"first_copy_s": first_copy, "freezes_s": freezes}


def _database(lab: Lab, image: str, size: int) -> Iterator[Row]:
    m1 = lab.node("m1")

    def sql(query: str) -> str:
        return m1.flota("exec", "db", "psql", "-U", "postgres", "-Atc", query, timeout=_LIMIT).strip()

    def after_commits(count: int) -> None:
        wanted, deadline = int(sql("select count(*) from pgbench_history")) + count, time.monotonic() + 120
        while int(sql("select count(*) from pgbench_history")) < wanted:
            if time.monotonic() > deadline:
                raise SystemExit("pgbench makes no transactions")
            time.sleep(1)

    m1.flota("network", "create", "--driver", "overlay", "back")
    health = ("--health-cmd", "pg_isready -h 127.0.0.1", "--health-start-interval", "100ms")
    mount = ("--mount", "source=db,target=/var/lib/postgresql/data", "--env", "POSTGRES_PASSWORD=bench")
    create(lab, "db", "--network", "back", *mount, *health, "--health-start-period", "2m", image)
    scale = str(max(1, size // _BYTES_PER_SCALE))
    m1.flota("exec", "db", "pgbench", "-U", "postgres", "-iq", "-I", "dtGvp", "-s", scale, "postgres", timeout=_LIMIT)
    sql("checkpoint")
    load = "while :; do pgbench -n -h db -U postgres -c 2 -R 100 -T 99999 postgres; sleep 0.05; done"
    client = ("--network", "back", "--no-healthcheck", "--env", "PGPASSWORD=bench", "--entrypoint", "sh")
    create(lab, "load", *client, image, "-c", load)
    for node in ("w1", "m1"):
        after_commits(300)
        since = sql("select max(mtime) from pgbench_history")
        took, away = move(lab, "db", node)
        after_commits(100)
        gaps = f"select mtime - lag(mtime) over (order by mtime) gap from pgbench_history where mtime >= '{since}'"
        gap = round(float(sql(f"select extract(epoch from max(gap)) from ({gaps}) gaps")), 2)
        balanced = sql("select (select sum(abalance) from pgbench_accounts) = (select sum(delta) from pgbench_history)")
        yield {"to": node, "move_s": took, "away_s": away, "gap_s": gap, "balanced": balanced == "t"}


def _rows(
    lab: Lab, cases: list[tuple[str, Callable[[Path], None]]], options: argparse.Namespace
) -> Iterator[tuple[str, Row]]:
    if cases:
        _start_rsync(lab.node("w1"))
    for number, (words, fill) in enumerate(cases):
        yield words, _beside_rsync(lab, f"data{number}", fill)
    for count in filter(None, options.idle_files.split(",")):
        yield f"{count} idle files", _beside_idle_files(lab, f"idle{count}", int(count))
    if options.postgres:
        size = parse_size(options.database)
        for row in _database(lab, options.postgres_name, size):
            yield f"PostgreSQL, {format_size(size)}", row


def main() -> None:
    """Print one line of JSON for each measurement."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bytes", default="1g", help="sizes of volumes with large files, separated by commas")
    parser.add_argument("--files", default="50000", help="numbers of files of 2 KiB, separated by commas")
    parser.add_argument("--idle-files", default="", help="numbers of idle files in a volume with a copy, likewise")
    parser.add_argument("--postgres", type=Path, metavar="FILE", help="an archive as `docker save` makes it")
    parser.add_argument("--postgres-name", default="postgres:15", metavar="IMAGE")
    parser.add_argument("--database", default="1g", metavar="SIZE")
    parser.add_argument("--only", choices=list(new_swarm.OPTIONS), help="one side only")
    options = parser.parse_args()
    sizes = [parse_size(one) for one in options.bytes.split(",") if one]
    cases = [(format_size(size), large_files(size)) for size in sizes]
    cases += [(f"{count} files", small_files(int(count))) for count in options.files.split(",") if count]
    if cases and shutil.which("rsync") is None:
        raise SystemExit("rsync is needed: apt-get install rsync")
    images = [options.postgres] if options.postgres else []
    for side in [options.only] if options.only else new_swarm.OPTIONS:
        with new_swarm.up(f"volumes{os.getpid()}", 1, 1, images, new_swarm.OPTIONS[side]) as lab:
            for words, row in _rows(lab, cases, options):
                print(json.dumps({"side": side, "volume": words} | row), flush=True)


if __name__ == "__main__":
    main()
