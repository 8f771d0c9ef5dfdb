"""Every reader gets whole lines, wherever it starts."""

from contextlib import closing

import pytest

from flota.specs.line_breaks import LineBreaks
from flota.specs.log_cursor import position_of
from flota.v1.logs_pb2 import LogOptions
from flota.worker.logs import merging
from flota.worker.logs.merging import Reader, TaskLog, merged
from tests.unit.worker.logs.conmon import BEGIN, Conmon

LINES = [b"first\n", b"error\n", b"abc\n", b"warning\n", b"no end"]


@pytest.fixture
def conmon(tmp_path):
    with closing(Conmon(tmp_path / "log")) as log:
        for entry in "out F first,out P a,err F error,out P b,err P warn,out F c,err F ing,out P no end".split(","):  # noqa: SIM905
            stream, mark, text = entry.split(" ", 2)
            log.write(text, stream=f"std{stream}", mark=mark)
        yield log


def read(conmon, *, ended=True, after=None, **options):
    messages = []
    with closing(Reader(TaskLog("t", "s", conmon.path, ended), LogOptions(**options), after=after)) as reader:
        if not options.get("follow"):
            reader.end()
        while reader.needs_more:
            reader.read_part()
            messages += merged([reader])
    return messages


def data(conmon, **options):
    return [message.data for message in read(conmon, **options)]


def test_tail_since_and_resume_start_with_a_whole_line(conmon):
    assert data(conmon) == LINES
    assert data(conmon, tail=0) == []
    for index, message in enumerate(read(conmon)):
        assert data(conmon, tail=len(LINES) - index) == LINES[index:]
        assert data(conmon, since=message.timestamp) == LINES[index:]
        assert data(conmon, after=position_of(message)) == LINES[index + 1 :]


def test_a_running_tasks_unfinished_line_is_shown_only_when_it_has_stalled(conmon, monkeypatch):
    assert data(conmon, ended=False) == LINES
    assert data(conmon, ended=False, follow=True) == LINES[:-1]
    monkeypatch.setattr(merging, "wall_time_ns", lambda: BEGIN + 10**9)
    assert data(conmon, ended=False) == LINES[:-1]


@pytest.mark.parametrize(("ended", "next_task", "added"), [(False, "u", b"\n"), (False, "t", b""), (True, "u", b"")])
def test_only_another_tasks_output_ends_a_running_tasks_line(conmon, ended, next_task, added):
    following, *_, unfinished = read(conmon, ended=ended)
    following.context.task_id = next_task
    assert list(map(LineBreaks().before, [unfinished, following, following])) == [b"", added, b""]


@pytest.mark.parametrize(("part", "count"), [("x" * 8000, 140), ("\r10%" * 2000, 4)], ids=["text", "progress"])
def test_an_endless_line_arrives_in_pieces_without_added_bytes(conmon, part, count):
    conmon.write(*[part] * count, mark="P")
    pieces = data(conmon)[len(LINES) - 1 :]
    assert (len(pieces), b"".join(pieces).decode()) == (2, "no end" + part * count)
