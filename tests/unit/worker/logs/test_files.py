"""Reading log files: parsing, start positions, and rotation."""

import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flota.v1.logs_pb2 import LogOptions
from flota.worker.logs import files
from flota.worker.logs.entries import LogEntry, Parser
from flota.worker.logs.files import LogFile
from flota.worker.logs.merging import Reader, TaskLog, merged
from tests.unit.worker.logs.conmon import BEGIN, ERR, OUT, Conmon, line


@pytest.fixture
def conmon(tmp_path: Path) -> Iterator[Conmon]:
    made = Conmon(tmp_path / "log")
    yield made
    made.close()


def rest(file: LogFile) -> list[LogEntry]:
    """Read all entries that are currently available."""
    found: list[LogEntry] = []
    while (entries := file.read()) is not None:
        found += entries
    return found


def texts(file: LogFile) -> list[str]:
    return [entry.data.decode().rstrip("\n") for entry in rest(file)]


def lines(conmon: Conmon, **options: object) -> list[str]:
    file = LogFile(conmon.path, **options)  # type: ignore[arg-type]
    try:
        return texts(file)
    finally:
        file.close()


def test_full_and_partial_lines_are_read(conmon: Conmon) -> None:
    conmon.write("a", "")
    conmon.write("par", mark="P")
    conmon.write("oops", stream="stderr")
    conmon.write("t")
    file = LogFile(conmon.path)
    assert rest(file) == [
        line(0, "a"),
        line(1, ""),
        LogEntry(BEGIN + 2_000_000, OUT, b"par"),
        line(3, "oops", ERR),
        line(4, "t"),
    ]
    assert file.read() is None
    conmon.write("more")
    assert rest(file) == [line(5, "more")]
    file.close()


def test_timestamps_of_any_time_zone_are_parsed() -> None:
    parser = Parser()
    for text, nanoseconds in (
        (b"2026-01-01T00:00:00.000000001+00:00", BEGIN + 1),
        (b"2026-01-01T01:30:00.999999999+01:30", BEGIN + 999_999_999),
        (b"2025-12-31T19:00:00.000000000-05:00", BEGIN),
    ):
        entry = parser.entry(text + b" stderr F x")
        assert entry == LogEntry(nanoseconds, ERR, b"x\n")


@pytest.mark.parametrize(
    "text",
    [
        b"",
        b"\0\0\0",
        b"no time at all",
        b"2026-01-01T00:00:00.000000000+00:00 stdout F",
        b"2026-01-01T00:00:00.000000000+00:00 other F x",
        b"2026-01-01T00:00:00.000000000+00:00 stdout X x",
        b"2026-01-01T00:00:00.00000000x+00:00 stdout F x",
        b"2026-01-01T00:00:00.000000000 stdout F x",
        b"2026-13-01T00:00:00.000000000+00:00 stdout F x",
    ],
)
def test_malformed_lines_are_skipped(conmon: Conmon, text: bytes) -> None:
    conmon.write("before")
    conmon.raw(text + b"\n")
    conmon.write("after")
    assert lines(conmon) == ["before", "after"]


def test_an_incomplete_line_is_held_back_until_it_ends(conmon: Conmon) -> None:
    conmon.raw(b"2026-01-01T00:00:00.000000000+00:00 stdout F to")
    file = LogFile(conmon.path)
    assert texts(file) == []
    conmon.raw(b"gether\n")
    assert texts(file) == ["together"]
    file.close()


def test_lines_are_filtered_by_stream(conmon: Conmon) -> None:
    conmon.write("out")
    conmon.write("err", stream="stderr")
    assert lines(conmon, streams=[ERR]) == ["err"]
    assert lines(conmon, streams=[OUT]) == ["out"]
    assert lines(conmon, streams=[OUT], tail=1) == ["out"]


def test_tail_counts_whole_lines(conmon: Conmon) -> None:
    conmon.write("a", "b", "c")
    conmon.write("part", mark="P")
    conmon.write("s", "d")
    assert lines(conmon, tail=0) == []
    assert lines(conmon, tail=1) == ["d"]
    assert lines(conmon, tail=2) == ["part", "s", "d"]
    assert lines(conmon, tail=3) == ["c", "part", "s", "d"]
    assert lines(conmon, tail=9) == ["a", "b", "c", "part", "s", "d"]


def test_a_tail_of_zero_yields_only_new_lines(conmon: Conmon) -> None:
    conmon.write("a")
    file = LogFile(conmon.path, tail=0)
    assert texts(file) == []
    conmon.write("b")
    assert texts(file) == ["b"]
    conmon.rotate()
    conmon.write("c")
    assert texts(file) == ["c"]
    file.close()


@given(
    lengths=st.lists(st.integers(0, 400), max_size=60),
    chunk=st.integers(64, 600),
    tail=st.integers(0, 70),
    since=st.integers(-1, 61),
)
def test_tail_and_since_in_files_of_any_size(
    tmp_path_factory: pytest.TempPathFactory, lengths: list[int], chunk: int, tail: int, since: int
) -> None:
    conmon = Conmon(tmp_path_factory.mktemp("log") / "log")
    written = [f"{number}:" + "x" * length for number, length in enumerate(lengths)]
    conmon.write(*written)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(files, "CHUNK", chunk)
        moment = BEGIN + since * 1_000_000
        assert lines(conmon, tail=tail) == written[max(0, len(written) - tail) :]
        assert lines(conmon, since=moment) == written[max(0, since) :]
        both = max(len(written) - tail, since, 0)
        assert lines(conmon, since=moment, tail=tail) == written[both:]
    conmon.close()


def test_since_reads_little_of_a_large_file(conmon: Conmon) -> None:
    conmon.write(*("x" * 1000 for _ in range(3000)))
    file = LogFile(conmon.path, since=BEGIN + 2990 * 1_000_000)
    first = file.read()
    assert first is not None
    assert len(first) + len(rest(file)) == 10
    file.close()
    # Reading the whole file would take about 50 reads.
    reads = 0
    file = LogFile(conmon.path, since=BEGIN + 2990 * 1_000_000)
    while file.read() is not None:
        reads += 1
    assert reads <= 3
    file.close()


def test_a_new_file_is_read_after_the_rest_of_the_old_one(conmon: Conmon) -> None:
    conmon.write("a")
    file = LogFile(conmon.path, tail=1)
    assert texts(file) == ["a"]
    conmon.write("b")
    conmon.rotate()
    conmon.write("c")
    assert texts(file) == ["b", "c"]
    conmon.rotate()
    conmon.rotate()
    conmon.write("d")
    assert texts(file) == ["d"]
    file.close()


def test_a_truncated_file_is_read_from_its_beginning(conmon: Conmon) -> None:
    conmon.write("a", "b")
    file = LogFile(conmon.path)
    assert texts(file) == ["a", "b"]
    with conmon.path.open("r+b") as opened:
        opened.truncate(0)
    conmon.write("c")
    assert texts(file) == ["c"]
    file.close()


def test_a_file_that_is_created_later_is_read_from_its_beginning(tmp_path: Path) -> None:
    file = LogFile(tmp_path / "log", tail=1)
    assert file.read() is None
    conmon = Conmon(tmp_path / "log")
    conmon.write("a", "b")
    assert texts(file) == ["a", "b"]
    conmon.path.unlink()
    conmon.write("c")
    assert texts(file) == ["c"]
    file.close()
    conmon.close()


def test_an_oversized_unterminated_line_is_discarded(conmon: Conmon) -> None:
    conmon.raw(b"x" * (3 << 20))
    file = LogFile(conmon.path)
    assert texts(file) == []
    conmon.raw(b"\n")
    conmon.write("after")
    assert texts(file) == ["after"]
    file.close()


@pytest.mark.parametrize(("follow", "expected"), [(False, ["old", "ahead"]), (True, ["old", "ahead", "new"])])
def test_without_follow_a_reader_does_not_chase_a_task_that_keeps_writing(conmon: Conmon, follow, expected) -> None:
    conmon.write("old")
    conmon.raw(b"2200-01-01T00:00:00.000000000+00:00 stdout F ahead\n")
    reader = Reader(TaskLog("t", "s", conmon.path, ended=False), LogOptions(follow=follow))
    seconds, nanoseconds = divmod(time.time_ns(), 10**9)
    conmon.raw(f"{time.strftime('%FT%T', time.gmtime(seconds))}.{nanoseconds:09}+00:00 stdout F new\n".encode())
    reader.read_part()
    assert ([data.decode().strip() for *_, data in merged([reader])], reader.finished) == (expected, not follow)
    reader.close()
