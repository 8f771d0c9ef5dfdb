"""A secret is visible only in its task: not in logs, on disk or in the process list."""

from collections.abc import Callable, Iterator
from pathlib import Path

from flota.lab import Lab

PLANTED = "planted-in-a-secret-8c1f"


def holding(places: Iterator[Path]) -> list[str]:
    found = []
    for place in places:
        try:
            if place.is_file() and not place.is_symlink() and PLANTED.encode() in place.read_bytes():
                found.append(str(place))
        except OSError:
            # The file has vanished, or belongs to a kernel thread.
            continue
    return found


def test_a_secret_is_seen_by_its_task_only(make_lab: Callable[..., Lab]) -> None:
    lab = make_lab(managers=1, workers=1)
    m1, w1 = lab.nodes["m1"], lab.nodes["w1"]
    m1.flota("swarm", "update", "--autolock=true")
    m1.exec(["flota", "secret", "create", "db", "-"], input=PLANTED)
    says = "test -s /run/secrets/db && sleep 1000000"
    where = ("--constraint=node.role==worker", "--stop-grace-period=0s")
    m1.flota("service", "create", "--name=reader", "--secret=db", *where, "busybox", "sh", "-c", says)
    assert m1.flota("exec", "reader", "cat", "/run/secrets/db") == PLANTED

    assert holding(path for node in (m1, w1) for path in node.disk.rglob("*")) == []
    processes = list(Path("/proc").glob("[0-9]*"))
    assert holding(process / part for process in processes for part in ("cmdline", "environ")) == []
