"""A search finds whole lines, however conmon has split them."""

import os
import random
from pathlib import Path

import pytest

from flota.specs.logs.log_cursor import Position
from flota.v1.logs_pb2 import LogOptions
from flota.worker.logs import files
from flota.worker.logs.entries import AccessParser, Parser
from flota.worker.logs.merging import Reader, TaskLog, merged
from tests.unit.worker.logs.conmon import BEGIN, Conmon


def search(path: Path, text: str = "", after: Position | None = None, parser=Parser, **options) -> list[str]:
    reader = Reader(
        TaskLog("t1", "web", path, ended=True, parser=parser), LogOptions(text=text, **options), after=after
    )
    reader.end()
    lines = []
    while not reader.finished:
        reader.read_part()
        lines += [data.decode() for *_, data in merged([reader])]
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
    assert sorted(search(log.path, search={"texts": ["ab[c]"], "regex": True})) == sorted(expected)


@pytest.mark.parametrize(
    ("texts", "regex", "ignore_case", "found"),
    [
        (["a.b", "503"], False, False, ["a.b", "status 503"]),
        (["^a.b$"], True, False, ["axb", "a.b"]),
        (["^A.B$", r"5\d\d$"], True, True, ["axb", "a.b", "status 503"]),
        (["échec", "A.B"], False, True, ["a.b", "ÉCHEC"]),
        (["stdout", "^(a+)+$"], True, False, []),
    ],
)
def test_several_texts_and_patterns(
    tmp_path: Path, texts: list[str], regex: bool, ignore_case: bool, found: list[str]
) -> None:
    log = Conmon(tmp_path / "log")
    log.write("axb", "a.b", "status 503\r", "ÉCHEC", "a" * 100 + "!")
    lines = search(log.path, search={"texts": texts, "regex": regex}, ignore_case=ignore_case)
    assert [line.strip() for line in lines] == found


COLOURED = [
    "\x1b[31mERROR\x1b[0m: disk",
    "\x1b[1mERROR\x1b(B\x1b[m\x0f: disk",
    "\x1b]8;;x\x07ERROR\x1b]8;;\x1b\\: disk",
]


@pytest.mark.parametrize(
    "options",
    [
        {"text": "ERROR: disk"},
        {"text": "error: disk", "ignore_case": True},
        {"search": {"texts": ["^ERROR: disk$"], "regex": True}},
        {"search": {"texts": ["ärger", "error: disk"]}, "ignore_case": True},
    ],
)
def test_a_search_ignores_escape_codes_and_the_lines_keep_them(tmp_path: Path, options: dict) -> None:
    log = Conmon(tmp_path / "log")
    log.write(*COLOURED, "\x1b[31mERROR\x1b[0m: net", "ERROR[0m: disk")
    log.write("ERROR\x1b[", mark="P")
    log.write("0m: disk")
    assert search(log.path, **options) == [f"{line}\n" for line in (*COLOURED, "ERROR\x1b[0m: disk")]
    assert search(log.path, "31m") == []


@pytest.mark.parametrize(
    "options", [{"text": "disk full"}, {"search": {"texts": ["ä", "DISK full"]}, "ignore_case": True}]
)
def test_a_text_is_found_as_the_dashboard_shows_it(tmp_path: Path, options: dict) -> None:
    log, lines = Conmon(tmp_path / "log"), ["disk\a full", "disk \rfull\r", "\x1b[1mdi\0sk\x1b[m full"]
    log.write(*lines, "disk\t full", "disk\rfull", "disk", " full")
    assert search(log.path, **options) == [f"{line}\n" for line in lines]


def test_a_search_can_still_name_a_control_character(tmp_path: Path) -> None:
    log = Conmon(tmp_path / "log")
    log.write("a\ab", "ab")
    assert search(log.path, "a\a") == ["a\ab\n"]
    assert search(log.path, search={"texts": ["^ab$"], "regex": True}) == ["ab\n"]


def test_an_access_log_is_searched_within_its_service(tmp_path: Path) -> None:
    (tmp_path / "log").write_text("1 web GET 200\n2 other GET 503\n3 web PUT 503\n")
    found = search(tmp_path / "log", parser=lambda: AccessParser(["web"]), access=True, search={"texts": ["503"]})
    assert found == ["PUT 503\n"]


def time_of(number: int) -> dict[str, int]:
    return {"seconds": BEGIN // 10**9, "nanos": number * 10**6}


def test_the_time_range_applies_first_then_the_search_then_the_tail(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng, log = random.Random(0), Conmon(tmp_path / "log")
    monkeypatch.setattr(files, "CHUNK", 300)
    lines = [f"{rng.choice(['hit', *['miss'] * 4])} {number}" for number in range(150)]
    for number, line in enumerate(lines):
        if number in (50, 100):
            os.link(log.path, tmp_path / f"log.{number // 50}")
            log.rotate()
        log.write(line)
    for _ in range(300):
        first, last = sorted(rng.sample(range(150), 2))
        tail, text = rng.choice([None, 0, 1, 3, 70]), rng.choice(["", "hit", "hit"])
        before, after = (rng.choice([0, 1, 4]) if text else 0 for _ in range(2))
        hits = [number for number in range(last, first - 1, -1) if text in lines[number]][:tail]
        expected = [f"{lines[n]}\n" for n in range(first, last + 1) if any(-before <= n - hit <= after for hit in hits)]
        wanted = {"texts": [text], "before": before, "after": after} if text else None
        times = {"since": time_of(first), "until": time_of(last)}
        assert search(log.path, search=wanted, tail=tail, tail_in_range=True, **times) == expected


def test_a_resumed_search_continues_within_the_context(tmp_path: Path) -> None:
    log = Conmon(tmp_path / "log")
    log.write(*(f"{number} {'hit' * (number in (3, 5, 14))}" for number in range(20)))
    wanted = {"texts": ["hit"], "before": 2, "after": 3}
    whole = search(log.path, search=wanted)
    assert len(whole) == 14
    for count, line in enumerate(whole, 1):
        position = Position(BEGIN + int(line.split()[0]) * 10**6, 1)
        assert search(log.path, after=position, search=wanted) == whole[count:]
