"""Every reader gets whole lines, wherever it starts."""

import asyncio
from contextlib import aclosing, closing

import pytest

from flota.specs.logs.line_breaks import LineBreaks, Previews
from flota.specs.logs.log_cursor import position_of
from flota.specs.logs.log_lines import line_of, message_of, unpack
from flota.v1.logs_pb2 import LogOptions
from flota.worker.logs import merging
from flota.worker.logs.changes import Changes
from flota.worker.logs.merging import Reader, TaskLog, merged
from flota.worker.logs.streaming import follow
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
        if ended or not options.get("follow"):
            reader.end()
        while reader.needs_more:
            reader.read_part()
            messages += map(message_of, merged([reader]))
    return messages


def source(message):
    return line_of(message)[0]


def data(conmon, **options):
    return [message.data for message in read(conmon, **options)]


def test_tail_since_and_resume_start_with_a_whole_line(conmon):
    assert data(conmon) == LINES
    assert data(conmon, tail=0) == []
    for index, message in enumerate(read(conmon)):
        assert data(conmon, tail=len(LINES) - index) == LINES[index:]
        assert data(conmon, since=message.timestamp) == LINES[index:]
        assert data(conmon, after=position_of(message)) == LINES[index + 1 :]


def test_a_follower_learns_that_an_ended_tasks_last_line_gets_no_newline(conmon):
    def marked(**options):
        return [message.data for message in read(conmon, follow=True, **options) if message.is_last]

    assert marked() == [b"no end"]
    assert [line.rstrip() for line in data(conmon, follow=True, text="no e")] == [b"no end"]
    conmon.write("x\r" * 9000, mark="P")
    assert data(conmon, follow=True, ended=False)[-1].startswith(b"no endx")
    assert marked(ended=False) == []


def test_a_running_tasks_unfinished_line_is_shown_unless_it_has_just_begun(conmon, monkeypatch):
    assert data(conmon, ended=False) == LINES
    assert data(conmon, ended=False, follow=True) == LINES[:-1]
    monkeypatch.setattr(merging, "wall_time_ns", lambda: BEGIN + 10**9)
    assert data(conmon, ended=False) == LINES[:-1]


# Dots that began before the request are shown although the log grows while it is read. Later ones are not.
@pytest.mark.parametrize(("began_ms", "expected"), [(0, [b".."]), (8000, [])])
@pytest.mark.parametrize("errors", [[], ["later"]])
def test_a_slow_line_that_grows_during_the_request(tmp_path, monkeypatch, began_ms, expected, errors):
    request_time = iter([BEGIN + 5 * 10**9])
    monkeypatch.setattr(merging, "wall_time_ns", lambda: next(request_time, BEGIN + 10 * 10**9))
    with closing(Conmon(tmp_path / "log")) as conmon:
        for milliseconds in (began_ms, 9000):
            conmon.lines = milliseconds
            conmon.write(".", mark="P")
        conmon.write(*errors, stream="stderr")
        assert data(conmon, ended=False) == expected


@pytest.mark.parametrize(("ended", "next_task", "added"), [(False, "u", b"\n"), (False, "t", b""), (True, "u", b"")])
def test_only_another_tasks_output_ends_a_running_tasks_line(conmon, ended, next_task, added):
    following, *_, unfinished = read(conmon, ended=ended)
    following.context.task_id = next_task
    assert list(map(LineBreaks().before, map(source, [unfinished, following, following]))) == [b"", added, b""]


@pytest.mark.parametrize(("part", "count"), [("x" * 8000, 140), ("\r10%" * 2000, 4)], ids=["text", "progress"])
def test_an_endless_line_arrives_in_pieces_without_added_bytes(conmon, part, count):
    conmon.write(*[part] * count, mark="P")
    pieces = data(conmon)[len(LINES) - 1 :]
    assert (len(pieces), b"".join(pieces).decode()) == (2, "no end" + part * count)


def test_dots_that_keep_ticking_are_shown(conmon, monkeypatch):
    conmon.lines = 3000
    conmon.write(".", mark="P")
    monkeypatch.setattr(merging, "wall_time_ns", lambda: BEGIN + 3100 * 10**6)
    assert data(conmon, ended=False)[-1] == b"no end."


FOLLOWING = {"ended": False, "follow": True, "previews": True}


def test_a_follower_writes_each_part_of_a_slow_line_once_even_if_it_reconnects(conmon):
    previews = Previews()
    *_, last = read(conmon, **FOLLOWING)
    assert previews.remainder(source(last), last.data) == b"no end"
    for mark, written in (("P", b"."), ("F", b".\n")):
        conmon.write(".", mark=mark)
        (last,) = read(conmon, after=position_of(last), **FOLLOWING)
        assert previews.remainder(source(last), last.data) == written
    assert (last.data, last.preview) == (b"no end..\n", False)


def test_a_line_is_repeated_as_a_whole_if_another_task_interrupts_its_preview(conmon):
    other, *_, preview = read(conmon, **FOLLOWING)
    other.context.task_id = "u"
    conmon.write("!")
    previews = Previews()
    written = [previews.remainder(source(message), message.data) for message in (preview, other, read(conmon)[-1])]
    assert b"".join(written) == b"no end\nfirst\nno end!\n"


def test_a_line_that_a_buffer_has_cut_gets_no_preview(conmon):
    conmon.write("x" * 4090)
    conmon.lines -= 1
    conmon.write('{"a":', mark="P")
    assert not any(message.preview for message in read(conmon, **FOLLOWING))


async def test_a_prompt_appears_without_further_output(conmon, monkeypatch):
    monkeypatch.setattr(merging, "wall_time_ns", lambda: BEGIN + 10**9)
    log = TaskLog("t", "s", conmon.path, ended=False)
    async with aclosing(
        follow(Changes(), lambda: log, LogOptions(follow=True, previews=True), as_blocks=True)
    ) as batches:
        assert [data for *_, data in unpack(await anext(batches))] == LINES[:-1]
        asyncio.get_running_loop().call_later(0.1, monkeypatch.undo)
        assert [data for *_, data in unpack(await anext(batches))] == [b"no end"]


@pytest.mark.parametrize("follow", [False, True])
def test_the_tail_of_a_busy_task_has_the_requested_length(conmon, monkeypatch, follow):
    monkeypatch.setattr(merging, "wall_time_ns", lambda: BEGIN + conmon.lines * 1_000_000)
    with closing(Reader(TaskLog("t", "s", conmon.path, False), LogOptions(tail=2, follow=follow))) as reader:
        conmon.write("a", "b", "c", "d")
        # conmon takes the timestamp before it writes, and may write an entry in several parts.
        conmon.raw(b"2026-01-01T00:00:00.012000000+00:00 stdout F e")
        reader.read_part()
        conmon.raw(b"\n")
        reader.read_part()
        assert b"".join(data for *_, data in merged([reader])) == (b"c\nd\ne\n" if follow else b"c\nd\n")
