"""The downtime of a PostgreSQL under writes during `flota stack deploy --take-over`, and during the hand-back.

    python -m bench.worker.take_over [--database 1g,10g]

A real Docker runs the database as a Compose project on a lab's node, with a published port and a health check. A
table of the given size is filled and checkpointed. A client on the node then commits up to 100 transactions per
second through the port: each inserts a row, and updates a random row of the large table. It reconnects every 50 ms.

    gap_s        the longest time between two commits
    expected_s   the plan's expected downtime, which excludes the stop and the start
    last_copy_s  the copy while the project is down
    changed      the size of the files that have changed since the first copy began
    read_s       the time to read these files once, right after the take-over
    read_cold_s  the same without the page cache
    command_s    the whole command, with the image, the first copy and the monitor time
    restart_s    for comparison, the longest gap during `docker compose restart`
    lost         acknowledged rows that flota's database lacks
    back_gap_s, back_expected_s, back_last_copy_s, back_command_s, back_lost
                 the same for `flota stack hand-back`, right afterwards
    back_removal_s, back_start_s
                 its removal of the stack, and its start of Docker's container with two seconds of watching it
"""

import argparse
import json
import os
import re
import subprocess
import tempfile
import time
from itertools import pairwise
from pathlib import Path

from bench import new_swarm
from flota.lab import Lab
from flota.specs.syntax.units import format_size, parse_size
from tests.cluster.stacks.docker_host import PSQL, DockerHost
from tests.cluster.waiting import wait_until

_LIMIT = 3600.0
# Four rows of the large table fill a page of 8 KiB.
_ROW_BYTES = 2048
_COMPOSE = """
services:
  db:
    image: postgres:17
    restart: always
    environment: {POSTGRES_PASSWORD: secret}
    volumes: ["db:/var/lib/postgresql/data"]
    ports: ["5432:5432"]
    healthcheck: {test: psql -U postgres -c "select 1"}
volumes:
  db:
"""
_FILL = """
create table rows (id serial);
create table large (id int primary key, touched int default 0, padding text);
alter table large alter padding set storage plain;
insert into large select n, 0, repeat(md5(n::text), 60) from generate_series(1, ROWS) n;
checkpoint;
"""
# Prints the id and the time of each commit.
_CLIENT = """
export PGPASSWORD=secret PGCONNECT_TIMEOUT=2
statement="update large set touched = touched + 1 where id = (select (random() * ROWS)::int);
insert into rows default values returning id, extract(epoch from clock_timestamp()); select pg_sleep(0.01);"
while :; do
  yes "$statement" | PSQL -v ON_ERROR_STOP=1 -h ADDRESS 2>/dev/null | grep --line-buffered . >>commits
  sleep 0.05
done
"""
_TIMED = """bash -o pipefail -c 'COMMAND |
  while read -r line; do echo "$EPOCHREALTIME $line"; done'"""


def _commits(folder: Path) -> dict[str, float]:
    lines = (folder / "commits").read_text().split("\n")[:-1]
    return {row: float(at) for row, _, at in (line.partition("|") for line in lines)}


def _gap_since(folder: Path, since: float) -> float:
    now = time.time()
    wait_until(lambda: max(_commits(folder).values(), default=0) > now + 2, "the client commits", 120)
    times = sorted(at for at in _commits(folder).values() if at > since - 1)
    return round(max(later - earlier for earlier, later in pairwise(times)), 2)


def _read_seconds(files: list[Path]) -> float:
    began = time.monotonic()
    buffer = bytearray(1 << 20)
    for path in files:
        with path.open("rb", 0) as file:
            while file.readinto(buffer):
                pass
    return round(time.monotonic() - began, 2)


def _expected_seconds(output: str) -> int | None:
    expected = re.search(r"Expected downtime: \w+ (\d+)", output)
    return int(expected[1]) if expected else None


def _steps(output: str, beginning: str) -> list[tuple[float, float]]:
    """Return the start and the duration of each step whose line has this beginning. A line begins with its time."""
    lines = [(float(at), text) for at, _, text in (line.partition(" ") for line in output.splitlines())]
    return [(at, round(end - at, 2)) for (at, text), (end, _) in pairwise(lines) if text.startswith(beginning)]


def _hand_back(host: DockerHost, folder: Path) -> dict[str, object]:
    started = time.time()
    output = host.sh(_TIMED.replace("COMMAND", "flota stack hand-back --yes shop"), "shop", _LIMIT)
    command = round(time.time() - started, 1)
    gap = _gap_since(folder, started)
    acknowledged = set(_commits(folder))
    stored = set(host.sh(f"docker exec shop-db-1 {PSQL} -c 'select id from rows'").split())
    return {
        "back_gap_s": gap,
        "back_expected_s": _expected_seconds(output),
        "back_last_copy_s": _steps(output, "Copying")[-1][1],
        "back_removal_s": _steps(output, "Removing")[-1][1],
        "back_start_s": _steps(output, "Starting")[-1][1],
        "back_command_s": command,
        "back_lost": len(acknowledged - stored),
    }


def _profile(output: str, source: Path) -> dict[str, object]:
    """Return the figures of the last copy."""
    began = _steps(output, "Copying")[0][0]
    changed = [path for path in source.rglob("*") if path.is_file() and path.stat().st_ctime > began]
    warm = _read_seconds(changed)
    for path in changed:
        with path.open("rb", 0) as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    return {
        "expected_s": _expected_seconds(output),
        "last_copy_s": _steps(output, "Copying")[-1][1],
        "changed": format_size(sum(path.stat().st_size for path in changed)),
        "read_s": warm,
        "read_cold_s": _read_seconds(changed),
    }


def measure(lab: Lab, scratch: Path, size: int) -> dict[str, object]:
    host = DockerHost(lab, scratch)
    folder = scratch / "shop"
    folder.mkdir()
    rows = str(size // _ROW_BYTES)
    (folder / "compose.yml").write_text(_COMPOSE)
    (folder / "fill.sql").write_text(_FILL.replace("ROWS", rows))
    client = _CLIENT.replace("ROWS", rows).replace("PSQL", PSQL).replace("ADDRESS", host.node.address)
    (folder / "client").write_text(client)
    (folder / "commits").touch()
    host.sh("docker compose up -d --pull never", "shop")
    wait_until(lambda: host.run(f"docker exec shop-db-1 {PSQL} -c 'select 1'").returncode == 0, "the database")
    host.sh(f"docker exec -i shop-db-1 {PSQL} -v ON_ERROR_STOP=1 <fill.sql && sync", "shop", _LIMIT)
    source = host.sh("docker volume inspect -f '{{.Mountpoint}}' shop_db")
    volume = host.sh(f"du -sB1 {source}").split()[0]
    host.sh("setsid -f sh client </dev/null >/dev/null 2>&1", "shop")
    wait_until(lambda: len(_commits(folder)) > 100, "the client commits")

    started = time.time()
    host.sh("docker compose restart", "shop")
    restart = _gap_since(folder, started)
    started = time.time()
    output = host.sh(_TIMED.replace("COMMAND", "flota stack deploy --take-over --yes shop"), "shop", _LIMIT)
    command = round(time.time() - started, 1)
    gap = _gap_since(folder, started)

    acknowledged = set(_commits(folder))
    stored = set(host.sh(f"flota exec shop_db {PSQL} -c 'select id from rows'").split())
    return {
        "database": format_size(size),
        "volume": format_size(int(volume)),
        "gap_s": gap,
        **_profile(output, Path(source)),
        "command_s": command,
        "restart_s": restart,
        "rows": len(acknowledged),
        "lost": len(acknowledged - stored),
        **_hand_back(host, folder),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--database", default="1g", help="sizes of the large table, separated by commas")
    arguments = parser.parse_args()
    # The client is the machine's own psql.
    subprocess.run(["psql", "--version"], check=True, capture_output=True)
    for size in map(parse_size, arguments.database.split(",")):
        with tempfile.TemporaryDirectory(dir="/var/tmp") as scratch, new_swarm.up(f"b{os.getpid()}", 1, 0) as lab:
            print(json.dumps(measure(lab, Path(scratch), size)), flush=True)


if __name__ == "__main__":
    main()
