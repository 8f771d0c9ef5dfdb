"""The reverse proxy's access log: at most two files, filtered by service when read."""

import resource
from pathlib import Path

import pytest

from flota.reverse_proxy import log_writer
from flota.reverse_proxy.access_log import AccessLog
from flota.worker.logs.entries import AccessParser
from flota.worker.logs.files import LogFile


def said(file: LogFile) -> list[str]:
    found = []
    while (entries := file.read()) is not None:
        found += [entry.data.decode().strip() for entry in entries]
    return found


def test_a_full_log_is_rotated_and_each_service_reads_only_its_own_lines(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_writer, "LARGEST", 1000)
    log = AccessLog(tmp_path)
    follower = LogFile(log.path, parser=AccessParser(["shop-1"]))
    heard = []
    for number in range(200):
        log_writer.append(log.path, b"%d %s 10.0.0.9 GET shop.example.com/%d 200 76 1\n" % (
            1_700_000_000_000 + number, b"shop-1" if number % 2 else b"blog-1", number
        ))  # fmt: skip
        if number % 7 == 3:
            heard += said(follower)
    assert [line.split()[2] for line in heard] == [f"shop.example.com/{number}" for number in range(1, 200, 2)]
    assert len(list(log.path.parent.iterdir())) == 2
    assert sum(file.stat().st_size for file in log.path.parent.iterdir()) < 2200
    last = LogFile(log.path, tail=3, parser=AccessParser(["blog-1", "other"]))
    assert [line.split()[2].rpartition("/")[2] for line in said(last)] == ["194", "196", "198"]
    late = LogFile(log.path, since=1_700_000_000_190 * 1_000_000, parser=AccessParser(["shop-1"]))
    assert len(said(late)) == 5
    log.clear()
    assert [file.stat().st_size for file in log.path.parent.iterdir()] == [0]
    for file in (follower, last, late):
        file.close()


def test_a_full_disk_leaves_no_partial_line(tmp_path: Path) -> None:
    log, limits = tmp_path / "access", resource.getrlimit(resource.RLIMIT_FSIZE)
    log_writer.append(log, b"first\n")
    resource.setrlimit(resource.RLIMIT_FSIZE, (8, limits[1]))
    try:
        log_writer.append(log, b"second\n")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    log_writer.append(log, b"third\n")
    assert log.read_bytes() == b"first\nthird\n"


def test_the_proxy_starts_without_a_log_if_its_pipe_cannot_be_made(tmp_path: Path) -> None:
    assert AccessLog(tmp_path).open_pipe(tmp_path / "missing/pipe") is None
