"""The reverse proxy's access log: at most two files, filtered by service when read."""

import os
from pathlib import Path

import pytest

from flota.reverse_proxy import access_log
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
    monkeypatch.setattr(access_log, "LARGEST", 1000)
    log = AccessLog(tmp_path / "door")
    proxy = log.open()
    follower = LogFile(log.path, parser=AccessParser(["shop-1"]))
    heard = []
    for number in range(200):
        os.write(proxy, b"%d %s 10.0.0.9 GET shop.example.com/%d 200 76 1\n" % (
            1_700_000_000_000 + number, b"shop-1" if number % 2 else b"blog-1", number
        ))  # fmt: skip
        heard += said(follower)
        if log.is_full:
            log.rotate()
    os.close(proxy)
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


def test_a_full_or_unwritable_disk_only_loses_log_lines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = AccessLog(tmp_path)
    proxy = log.open()
    os.write(proxy, b"1 shop-1 x\n")

    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(access_log.shutil, "copyfileobj", full)
    log.rotate()
    assert [(path.name, path.stat().st_size) for path in tmp_path.iterdir()] == [("access", 0)]
    os.close(proxy)
    (tmp_path / "file").touch()
    nowhere = AccessLog(tmp_path / "file").open()
    assert os.write(nowhere, b"x") == 1
    os.close(nowhere)
