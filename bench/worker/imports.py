"""`flota volume import` of a directory compared with rsync.

    python -m bench.worker.imports [--bytes 1g,10g] [--files 50000,500000] [--no-archives]

The lab has one node. The baseline is a local `rsync -aHAXS` on the same disk, followed by a sync of that disk, because
an import also syncs. flota also reads back and verifies what it writes. The source is synced, and has been read once,
before both. Large files have up to 1 GiB, and small ones 2 KiB. Rows:

    rsync_s, import_s           the first copy; for flota, the whole command
    rsync_cpu_s, import_cpu_s   the processor time of rsync, and of the import's reading and writing process
    again_rsync_s, again_s      a second run, after one file was added
    helpers_mib                 the peak memory of those two together
    export_s, archive_s         `flota volume export` to a file, and an import of that file; not with --no-archives
"""

import argparse
import json
import os
import re
import resource
import shutil
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from pathlib import Path

from bench import new_swarm
from bench.worker.volumes import Row, large_files, small_files, timed
from flota.lab import LabNode
from flota.specs.syntax.units import format_size, parse_size

_POLL = 0.05
# A file's ctime is trusted only two seconds after its last change (worker/volumes/transfer/differ.py).
_SETTLING = 2.5


def _children_cpu() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def _status_fields(process: Path) -> list[str]:
    """Return the fields of proc_pid_stat(5) from the third on."""
    return (process / "stat").read_text().rpartition(")")[2].split()


def _find_helpers(source: Path) -> list[Path]:
    """Return the /proc directories of the process that reads `source`, and of its parent, which writes."""
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if b"data.reading_program\0" + bytes(source) in (process / "cmdline").read_bytes():
                return [process, process.with_name(_status_fields(process)[1])]
    return []


def _watched_import(node: LabNode, name: str, source: Path) -> Row:
    """Import, and sample the helpers' processor time and peak memory until they end."""
    helpers: list[Path] = []
    ticks: dict[Path, int] = {}
    kibibytes: dict[Path, int] = {}
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(timed, node, "flota", "volume", "import", "--quiet", name, str(source))
        while not wait([running], _POLL).done:
            for helper in (helpers := helpers or _find_helpers(source)):
                with suppress(OSError):
                    user, system = _status_fields(helper)[11:13]
                    ticks[helper] = int(user) + int(system)
                    if peak := re.search(r"VmHWM:\s*(\d+)", (helper / "status").read_text()):
                        kibibytes[helper] = int(peak[1])
    seconds = [round(count / os.sysconf("SC_CLK_TCK"), 2) for count in ticks.values()]
    return {"import_s": running.result()[0], "import_cpu_s": seconds, "helpers_mib": sum(kibibytes.values()) >> 10}


def _measure(node: LabNode, name: str, fill: Callable[[Path], None], *, with_archives: bool) -> Row:
    work = node.disk / "flota" / name
    source, archive = work / "source", work / "archive.tar"
    source.mkdir(parents=True)
    fill(source)
    timed(node, "sync", "-f", str(work))
    timed(node, "sh", "-c", 'tar -C "$0" -c . | wc -c', str(source))
    time.sleep(_SETTLING)

    def rsync() -> float:
        took = timed(node, "rsync", "-aHAXS", "--numeric-ids", f"{source}/", f"{work}/rsync/")[0]
        return round(took + timed(node, "sync", "-f", str(work))[0], 2)

    before = _children_cpu()
    rsync_seconds = rsync()
    row: Row = {"rsync_s": rsync_seconds, "rsync_cpu_s": round(_children_cpu() - before, 2)}
    row |= _watched_import(node, name, source)
    row["ratio"] = round(float(str(row["import_s"])) / rsync_seconds, 2)
    (source / "added").write_bytes(b"added")
    row["again_rsync_s"] = rsync()
    row["again_s"] = timed(node, "flota", "volume", "import", "--quiet", name, str(source))[0]
    # This compares names, sizes and attributes. The import has verified the content.
    data = f"{node.disk}/flota/volumes/{name}/_data/"
    if differences := timed(node, "rsync", "-a", "--dry-run", "--itemize-changes", "--delete", f"{source}/", data)[1]:
        raise SystemExit(f"the volume differs from its source: {differences[:200]}")
    if with_archives:
        row["export_s"] = timed(node, "flota", "volume", "export", "--quiet", "--output", str(archive), name)[0]
        row["archive_s"] = timed(node, "flota", "volume", "import", "--quiet", f"{name}-2", str(archive))[0]
    return row


def _clean_up(node: LabNode, name: str) -> None:
    """Delete the trees of a measurement side by side. Not earlier: ext4 is slow to reuse recently freed inodes."""
    state = node.disk / "flota"
    trees = [*(state / name).iterdir(), *state.glob(f"volumes/{name}/_data"), *state.glob(f"volumes/{name}-2/_data")]
    with ThreadPoolExecutor(len(trees)) as pool:
        list(pool.map(lambda tree: timed(node, "rm", "-rf", str(tree)), trees))


def main() -> None:
    """Print one line of JSON for each measurement. The disk needs 5 times the largest size, or 3 without archives."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bytes", default="1g", help="sizes of volumes with large files, separated by commas")
    parser.add_argument("--files", default="50000", help="numbers of files of 2 KiB, separated by commas")
    parser.add_argument("--no-archives", action="store_true", help="leave out export_s and archive_s")
    options = parser.parse_args()
    sizes = [parse_size(size) for size in options.bytes.split(",") if size]
    cases = [(format_size(size), large_files(size)) for size in sizes]
    cases += [(f"{count} files", small_files(int(count))) for count in options.files.split(",") if count]
    if shutil.which("rsync") is None:
        raise SystemExit("rsync is needed: apt-get install rsync")
    with new_swarm.up(f"imports{os.getpid()}", 1, 0) as lab:
        node = lab.node("m1")
        for number, (words, fill) in enumerate(cases):
            row = _measure(node, f"data{number}", fill, with_archives=not options.no_archives)
            print(json.dumps({"volume": words} | row), flush=True)
            _clean_up(node, f"data{number}")


if __name__ == "__main__":
    main()
