"""Incremental measurement of the disk space that containers have written."""

import os
from pathlib import Path

from flota.worker.disk.sizes import _AGE, DiskUse


class Clock:
    """A clock that advances by 10 ms on every call."""

    now = 1000.0

    def __call__(self) -> float:
        self.now += 0.01
        return self.now


def fill(directory: Path, files: int) -> int:
    """Create `files` files and one hard link. Return their disk usage in bytes."""
    directory.mkdir()
    for number in range(files):
        (directory / f"{number}").write_bytes(b"x" * 5000)
    os.link(directory / "0", directory / "again")
    return sum((directory / f"{number}").stat().st_blocks * 512 for number in range(files))


def test_a_measurement_resumes_across_polls_and_is_repeated_when_it_is_old(tmp_path: Path) -> None:
    clock = Clock()
    sizes = {name: fill(tmp_path / name, 10) for name in ("a", "b")}
    use = DiskUse(lambda name: tmp_path / name, clock)
    assert use.poll(["a", "b"]) == {}, "a moment is not enough for ten files"
    for _ in range(20):
        found = dict(use.poll(["a", "b", "gone"]))
    assert found == sizes | {"gone": 0}
    (tmp_path / "a" / "more").write_bytes(b"x" * 50_000)
    assert use.poll(["a"]) == {"a": sizes["a"]}
    clock.now += _AGE
    for _ in range(20):
        found = dict(use.poll(["a"]))
    assert found["a"] >= sizes["a"] + 50_000
