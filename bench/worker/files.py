"""How file operations scale with the number of files: `python -m bench.worker.files [--files 10000,100000]`.

Each file count is measured in a new two-node lab, with files of 2 KiB, 100 per directory. Each row shows one command's
wall time and the CPU time of both nodes. The disk is synced between rows. Needs root, restic, docker-registry and the
Docker client (`make setup`).
"""

import argparse
import json
import os
import signal
import sys
import tempfile
import time
from pathlib import Path

from bench import new_swarm
from bench.notes import note
from bench.processor import lab_seconds
from flota.lab import LabError

_LIMIT = 1800.0
_FILE_BYTES, _IN_DIRECTORY = 2048, 100
_DOCKER = Path(__file__).resolve().parents[2] / ".cache/docker/docker"
_REGISTRY = "127.0.0.1:5000"
_IMAGE = f"{_REGISTRY}/app"
_CREATE = "flota service create --quiet --update-monitor 0s --stop-grace-period 0s"
_REMOVE = f"flota image rm {_IMAGE}; flota image prune --force --build-cache"
_START = """
    printf 'FROM busybox\\nCOPY files /files\\n' >Dockerfile
    mkdir backups; printf bench | flota secret create password -
    flota backup target create --password-secret password --swarm-backup none disk $PWD/backups
    docker-registry serve registry.yml </dev/null >/dev/null 2>&1 &
"""
# Each row's name, setup script and measured command. All of them run on the manager.
_ROWS = (
    ("build", _START, f"flota image build -q -t {_IMAGE} ."),
    ("build again, unchanged", "", f"flota image build -q -t {_IMAGE} ."),
    ("save", "", f"flota image save -o image.tar {_IMAGE}"),
    ("push", "", f"flota image push -q {_IMAGE}"),
    ("collection", "", _REMOVE),
    ("pull", "", f"flota image pull {_IMAGE}"),
    ("load", _REMOVE, "flota image load -q -i image.tar"),
    (
        "peer transfer",
        f"flota image tag {_IMAGE} app",
        f"{_CREATE} --name app --constraint node.hostname==w1 app sleep 99999",
    ),
    ("cp into a container", "docker create --name box -v data:/data busybox true", "docker cp files box:/data/"),
    ("cp out of it", "", "docker cp box:/data/files - >/dev/null"),
    ("backup", "docker rm box", "flota volume backup create --to disk data"),
    ("volume move", "", "flota volume move --quiet data w1"),
)


def _fill(directory: Path, count: int) -> None:
    for number in range(count):
        folder = directory / f"files/{number // _IN_DIRECTORY}"
        if not number % _IN_DIRECTORY:
            folder.mkdir(parents=True)
        (folder / str(number)).write_bytes(os.urandom(_FILE_BYTES // 2).hex().encode())
    storage = {"filesystem": {"rootdirectory": str(directory / "registry")}}
    # JSON is valid YAML.
    (directory / "registry.yml").write_text(
        json.dumps({"version": 0.1, "storage": storage, "http": {"addr": _REGISTRY}})
    )


def measure(count: int) -> dict[str, tuple[float, float]]:
    """Return the wall time and CPU time of each row, in seconds. Raises LabError, OSError."""
    rows = {}
    # Lab nodes share the host's /var/tmp.
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder, new_swarm.up(f"files{os.getpid()}", 1, 1) as lab:
        _fill(Path(folder), count)

        def run(script: str) -> None:
            docker = f'docker() {{ {_DOCKER} -H unix:///run/flota/docker.sock "$@"; }}'
            lab.node("m1").exec(["sh", "-ec", f"cd {folder}; {docker}\n{script}"], timeout=_LIMIT)

        for name, prepare, command in _ROWS:
            run(f"{prepare}\nsync -f .")
            began, used = time.monotonic(), lab_seconds(lab, lab.nodes)
            run(command)
            rows[name] = (time.monotonic() - began, lab_seconds(lab, lab.nodes) - used)
            note(f"{count} files, {name}: {rows[name][0]:.1f} s, {rows[name][1]:.1f} s of processor time")
    return rows


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.worker.files", description=__doc__.splitlines()[0])
    parser.add_argument("--files", default="10000,100000", help="numbers of files, separated by commas")
    options = parser.parse_args()
    if not all(one.isdigit() and int(one) for one in options.files.split(",")):
        parser.error(f"--files is {options.files!r}; positive numbers separated by commas are needed")
    if os.geteuid() != 0:
        parser.error("root is needed: namespaces and containers are made")
    # Treat SIGTERM like Ctrl-C, so that the lab is removed.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        figures = {count: measure(int(count)) for count in options.files.split(",")}
    except (LabError, OSError) as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    print(f"{'seconds (processor)':24}", *(f"{count:>16}" for count in figures), f"{'last / first':>16}")
    for name, _, _ in _ROWS:
        cells = [rows[name] for rows in figures.values()]
        cells.append((cells[-1][0] / cells[0][0], cells[-1][1] / cells[0][1]))
        print(f"{name:24}", *(f"{f'{wall:.1f} ({processor:.1f})':>16}" for wall, processor in cells))
    return 0


if __name__ == "__main__":
    sys.exit(main())
