"""Samples the resource usage of a node's processes and folders, and finds growth that does not level off.

The samples are split into quarters. Only each quarter's minimum is compared, so peaks are ignored. Caches and pools
fill during the first quarter, and a feature's first use causes a one-time increase. A leak grows in every quarter.
"""

import itertools
import os
import re
from collections import Counter, defaultdict
from contextlib import suppress
from pathlib import Path

from tests.storm import inventory

QUARTERS = 4
# A count is a leak if it grows by more than this from the second quarter to the third, and again to the fourth.
_TOLERANCE = {"MiB of memory": 3, "descriptors": 2, "threads": 4, "processes": 2, "files": 10}
_MODULE = re.compile(rb"\0-m\0flota\.([\w.]+)\0")


def sample(node):
    """Return counts by (node, kind, place). For a program with several processes, such as conmon, use the maximum."""
    counts = Counter()
    for program, process in _processes(node):
        with suppress(OSError, KeyError):
            for kind, count in inventory.resources(process).items():
                counts[kind, program] = max(counts[kind, program], count)
            counts["processes", program] += 1
    for name, top in (("state", node.disk / "flota"), ("run", node.run_directory / "flota")):
        # Skip the log archive: it is bounded, but does not reach its limits within a storm.
        for entry in set(top.iterdir()) - {top / "log-archive"}:
            is_folder = entry.is_dir() and not entry.is_symlink()
            counts["files", f"{name}/{entry.name}" if is_folder else name] += _count_files(entry) if is_folder else 1
    return {(node.name, *key): count for key, count in counts.items()}


def _processes(node):
    """The node's processes outside containers, with the names of their programs."""
    namespace = os.readlink(f"/proc/{node.pid}/ns/pid")
    for process in Path(f"/proc/{node.pid}/root/proc").glob("[0-9]*"):
        with suppress(OSError):
            if process.name != "1" and os.readlink(process / "ns/pid") == namespace:
                module = _MODULE.search((process / "cmdline").read_bytes())
                yield module[1].decode() if module else (process / "comm").read_text().strip(), process


def _count_files(top):
    """Count files, except in containers' file systems and in restic's cache, which grows with the repositories."""
    count = 0
    for folder, below, files in os.walk(top):
        count += len(below) + len(files)
        if folder.endswith("/backups/cache"):
            below.clear()
        below[:] = [name for name in below if name != "rootfs" and not os.path.ismount(f"{folder}/{name}")]
    return count


def levels(samples):
    """The minimum of each count in each quarter. `samples` are dictionaries in the order of time."""
    bounds = [len(samples) * number // QUARTERS for number in range(QUARTERS + 1)]
    quarters = [samples[begin:end] for begin, end in itertools.pairwise(bounds)]
    keys = sorted({key for one in samples for key in one}) if all(quarters) else []
    return {key: [min(one.get(key, 0) for one in some) for some in quarters] for key in keys}


def is_growing(kind, floors):
    return all(after - before > _TOLERANCE[kind] for before, after in itertools.pairwise(floors[1:]))


def findings(samples):
    for (node, kind, place), floors in levels(samples).items():
        if is_growing(kind, floors):
            yield f"{node}: {kind} in its {place}, by quarter: {', '.join(map(str, floors))}"


def table(samples):
    """Each program's resources and each node's files by quarter, on the node where they grew most."""
    found, files = defaultdict(dict), defaultdict(lambda: [0] * QUARTERS)
    for (node, kind, place), floors in levels(samples).items():
        if kind == "files":
            files[node] = [*map(sum, zip(files[node], floors, strict=True))]
        elif any(floors):
            found[f"{place}: {kind}"][node] = floors
    lines = [f"{'minimum by quarter':<36}{'node':<5}" + "".join(f"{number + 1:>7}" for number in range(QUARTERS))]
    for title, nodes in [*sorted(found.items()), *([("files", files)] if files else [])]:
        node = max(nodes, key=lambda name, nodes=nodes: nodes[name][-1] - nodes[name][1])
        if not title.endswith("processes") or max(nodes[node]) > 1:
            lines.append(f"{title:<36}{node:<5}" + "".join(f"{count:>7}" for count in nodes[node]))
    return "\n".join(lines)


def listing(samples):
    """Every sample of every count."""
    keys = sorted({key for one in samples for key in one})
    return "".join(f"{' | '.join(key)} | {' '.join(str(one.get(key, 0)) for one in samples)}\n" for key in keys)
