"""Compare `flota logs --grep` with `grep -F` on the same files: `python -m bench.clients.log_search [--megabytes 500]`.

Tasks in a single-node lab write an access log and are then removed, which archives their logs. Each row shows the wall
time and the CPU time of node and command, as medians of five runs with the files in the page cache. Needs root.

Each of the 20 logs has one match. About half of the node's time goes to two scans of each file: for the text, and for
lines that conmon has split.
"""

import argparse
import os
import resource
import statistics
import time
from collections.abc import Callable

from bench import new_swarm
from bench.processor import lab_seconds
from flota.lab import Lab

_RUNS = 5
_TASK_MEGABYTES = 25
_TEXT = "connection refused"
_LINE = '10.0.0.7 "GET /cart/items/4711 HTTP/1.1" 200 5120 request_id=9f86d081884c7d659a2feaa0c55ad015 took=12ms'
_TIMEOUT = 600.0


def _wait_for(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + _TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError("the logs were not archived")
        time.sleep(0.2)


def _processor_seconds(lab: Lab) -> float:
    """Return the CPU time of the node plus that of the commands, which run outside the node's cgroup."""
    commands = resource.getrusage(resource.RUSAGE_CHILDREN)
    return lab_seconds(lab, ["m1"]) + commands.ru_utime + commands.ru_stime


def measure(megabytes: int) -> None:
    """Print the rows. Raises LabError, TimeoutError."""
    tasks = max(1, megabytes // _TASK_MEGABYTES)
    # conmon adds 45 bytes to each line.
    script = f"yes '{_LINE}' | head -n {(_TASK_MEGABYTES << 20) // (len(_LINE) + 46)}; echo {_TEXT}"
    with new_swarm.up(f"logs{os.getpid()}", 1, 0) as lab:
        node = lab.node("m1")
        archive = node.disk / "flota/log-archive"
        node.flota("swarm", "update", "--log-space", f"{2 * tasks * _TASK_MEGABYTES}m")
        job = "--mode=replicated-job", f"--replicas={tasks}", "--max-concurrent=2"
        node.flota("service", "create", "--quiet", "--name=web", *job, "busybox", "sh", "-c", script, timeout=_TIMEOUT)
        node.flota("service", "rm", "web")
        _wait_for(lambda: not any(node.disk.glob("flota/tasks/*")))
        files = {path.stat().st_ino: path for path in archive.glob("*/log*")}.values()
        print(f"{tasks} logs, {sum(path.stat().st_size for path in files) >> 20} MiB")
        rows = (
            ("grep -F", ["grep", "-F", _TEXT, *map(str, files)], tasks),
            ("flota logs --grep", ["flota", "logs", "--grep", _TEXT, "web"], tasks),
            ("the same, reading no file", ["flota", "logs", "--since", "0s", "--grep", _TEXT, "web"], 0),
        )
        for name, argv, matches in rows:
            seconds, processor = [], []
            for _ in range(_RUNS):
                used, began = _processor_seconds(lab), time.monotonic()
                output = node.exec(argv, timeout=_TIMEOUT).stdout
                seconds.append(time.monotonic() - began)
                processor.append(_processor_seconds(lab) - used)
                if output.count(_TEXT) != matches:
                    raise AssertionError(f"{name} found {output.count(_TEXT)} lines, not {matches}")
            print(f"{name:<28}{statistics.median(seconds):6.2f} s{statistics.median(processor):6.2f} s of processor")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=500)
    measure(parser.parse_args().megabytes)
