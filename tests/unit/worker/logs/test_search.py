"""A search finds whole lines, however conmon has split them."""

import random
from pathlib import Path

import pytest

from flota.v1.logs_pb2 import LogOptions
from flota.worker.logs import files
from flota.worker.logs.merging import Reader, TaskLog, merged
from tests.unit.worker.logs.conmon import Conmon


def search(path: Path, text: str, **options) -> list[str]:
    reader = Reader(TaskLog("t1", "web", path, ended=True), LogOptions(text=text, **options))
    reader.end()
    lines = []
    while not reader.finished:
        reader.read_part()
        lines += [message.data.decode() for message in merged([reader])]
    reader.close()
    return lines


def test_the_text_is_literal_and_never_matches_a_header(tmp_path: Path) -> None:
    log = Conmon(tmp_path / "log")
    log.write("axb", "a.b", "A.B", "on stdout")
    assert search(log.path, "a.b") == ["a.b\n"]
    assert search(log.path, "a.B", ignore_case=True) == ["a.b\n", "A.B\n"]
    assert search(log.path, "stdout") == ["on stdout\n"]
    assert search(log.path, "2026") == []


def test_the_tail_counts_matching_lines(tmp_path: Path) -> None:
    log = Conmon(tmp_path / "log")
    log.write("error 1", "error 2", "error 3", *["fine"] * 5000)
    assert search(log.path, "error", tail=2) == ["error 2\n", "error 3\n"]
    assert search(log.path, "error", tail=0) == []


def test_a_last_line_without_a_newline_is_found(tmp_path: Path) -> None:
    log = Conmon(tmp_path / "log")
    log.write("pa", "nic", mark="P")
    assert search(log.path, "panic") == ["panic"]


@pytest.mark.parametrize("seed", range(10))
def test_lines_split_at_random_are_found_whole(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    rng, log = random.Random(seed), Conmon(tmp_path / "log")
    monkeypatch.setattr(files, "CHUNK", rng.choice([30, 300, 3000]))
    lines, unfinished = [], {"stdout": "", "stderr": ""}
    for _ in range(500):
        stream, mark = rng.choice(["stdout", "stderr"]), rng.choice("FP")
        part = "".join(rng.choices(["a", "b", "c", "ab", " P ", " stdout F "], k=rng.randrange(5)))
        log.write(part, stream=stream, mark=mark)
        unfinished[stream] += part
        if mark == "F":
            lines.append(f"{unfinished[stream]}\n")
            unfinished[stream] = ""
    expected = [line for line in (*lines, *unfinished.values()) if "abc" in line]
    assert expected
    assert sorted(search(log.path, "abc")) == sorted(expected)
