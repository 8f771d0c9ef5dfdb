"""`flota events` against the real control API."""

import asyncio
import json
import os
import subprocess
import sys
import time
from types import SimpleNamespace

import grpc

from flota.cli.arguments.filters import Filters
from flota.cli.commands import events as command
from flota.cli.streams import events
from flota.manager.store.schema import KINDS
from flota.v1.control_pb2 import EventsRequest
from flota.v1.store_pb2 import SwarmEvent
from tests.unit.cli.conftest import Flota
from tests.unit.cli.daemon import Daemon

NOW = ("--since", "1h", "--until", "0s")


def test_past_events_are_listed_and_filtered(swarm: Daemon, flota: Flota) -> None:
    flota("service", "create", "-d", "--name", "web", "--label", "com.docker.stack.namespace=shop", "nginx:1")
    flota("service", "scale", "-d", "web=3")
    flota("secret", "create", "key", "/etc/hostname")
    flota("service", "rm", "web")
    done = flota("events", *NOW, "--filter", "type=service", "--filter", "type=secret")
    assert (done.status, done.err) == (0, "")
    assert [line.split()[1:3] for line in done.lines] == [
        ["service", "create"], ["service", "update"], ["secret", "create"], ["service", "remove"],
    ]  # fmt: skip
    assert done.lines[1].endswith("(name=web, replicas.new=3, replicas.old=1, stack=shop)")
    form = "{{.Type}} {{.Action}} {{.Actor.Attributes.name}}"
    assert flota("events", *NOW, "--filter", "stack=shop", "--filter", "event=remove", "--format", form).lines == [
        "service remove web"
    ]
    assert flota("events", *NOW, "--filter", "secret=key", "--format", form).lines == ["secret create key"]
    assert flota("events", *NOW, "--filter", "service=other").out == ""
    assert flota("events", *NOW, "--filter", "daemon=m1", "--filter", "scope=swarm", "--format", form).lines[0] == (
        "node create m1"
    )
    assert flota("events", *NOW, "--filter", "daemon=m1", "--filter", "scope=local").out == ""
    assert flota("events", *NOW, "--filter", "container=none").out == ""
    (line,) = flota("events", *NOW, "--filter", "secret=key", "--format", "json").lines
    event = json.loads(line)
    assert (event["Type"], event["Action"], event["Actor"]["Attributes"]) == ("secret", "create", {"name": "key"})
    assert event["timeNano"] // 10**9 == event["time"]


def test_invalid_flags_are_refused(swarm: Daemon, flota: Flota) -> None:
    for argv, said in (
        (["--since", "yesterday"], "flota: invalid --since 'yesterday': a duration such as 10m"),
        (["--filter", "type=pod"], "flota: invalid --filter 'type=pod': one of service, task, node"),
        (["--filter", "typ=node"], "flota: invalid --filter 'typ=node': 'typ' is not one of type, event"),
        (["--format", "{{.Nope"], "flota: invalid --format '{{.Nope': "),
        ([*NOW, "--format", "{{.Nope}}"], "flota: invalid --format '{{.Nope}}': can't evaluate field Nope"),
    ):
        done = flota("events", *argv)
        assert done.status == 125
        assert done.err.startswith(said)


def test_new_events_are_streamed(working: Daemon, flota: Flota) -> None:
    process = subprocess.Popen(
        [sys.executable, "-m", "flota.cli", "-H", working.host, "events", "--since", "1h", "--filter", "type=task"],
        stdout=subprocess.PIPE, text=True, env=os.environ | {"PYTHONUNBUFFERED": "1"},
    )  # fmt: skip
    try:
        assert process.stdout is not None
        flota("service", "create", "-d", "--name", "web", "nginx:1")
        line = process.stdout.readline()
        assert " task running " in line
        assert "name=web.1, node=" in line
    finally:
        process.terminate()
        process.wait(30)


def test_the_stream_resumes_without_duplicates_after_a_leader_change(swarm: Daemon, flota: Flota) -> None:
    argv = ["events", "--since", "1h", "--filter", "type=secret", "--format", "{{.Actor.Attributes.name}}"]
    process = subprocess.Popen(
        [sys.executable, "-m", "flota.cli", "-H", swarm.host, *argv],
        stdout=subprocess.PIPE, text=True, env=os.environ | {"PYTHONUNBUFFERED": "1"},
    )  # fmt: skip
    try:
        assert process.stdout is not None
        for number in range(3):
            flota("secret", "create", f"key{number}", "/etc/hostname")
            assert process.stdout.readline() == f"key{number}\n", "each is told once"
            swarm.run(lose_leadership(swarm))
    finally:
        process.terminate()
        process.wait(30)


async def lose_leadership(daemon: Daemon) -> None:
    """Simulate a leader change, which closes the control API's streams."""
    leading = asyncio.ensure_future(daemon.control.run())
    await asyncio.sleep(0)
    leading.cancel()
    await asyncio.gather(leading, return_exceptions=True)


async def test_a_reconnect_before_the_first_event_asks_for_the_missed_ones() -> None:
    asked, opened = [], []

    async def stream(request):
        asked.append(request.since.ToNanoseconds())
        opened.append(time.time_ns())
        if len(asked) == 1:
            raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata())
        yield SwarmEvent()

    session = SimpleNamespace(control=SimpleNamespace(Events=stream), doubt_manager=lambda: None)
    await events.follow(session, EventsRequest(follow=True), events.EventPrinter(Filters((), ()), None), None)
    assert asked[0] == 0 < asked[1] <= opened[0]


async def test_a_reconnect_loses_no_events_if_the_leaders_clock_is_behind() -> None:
    history, printed = [SwarmEvent(id="a", version={"index": 1}, at={"seconds": 1000})], []

    async def stream(request):
        for event in history:
            if event.at.seconds >= request.since.seconds:
                yield event
        if len(history) == 1:
            history.append(SwarmEvent(id="b", version={"index": 2}, at={"seconds": 400}))
            raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata())

    session = SimpleNamespace(control=SimpleNamespace(Events=stream), doubt_manager=lambda: None)
    await events.follow(session, EventsRequest(follow=True), SimpleNamespace(print=printed.append), None)
    assert [event.id for event in printed] == ["a", "b"]


def test_every_event_type_is_a_valid_filter():
    assert set(command._KINDS) == {kind.event_type or kind.word for kind in KINDS.values() if kind.summary}


async def test_a_stream_that_fails_before_its_first_event_is_reopened(monkeypatch) -> None:
    monkeypatch.setattr("flota.rpc.resuming.RECONNECT_SECONDS", 0.01)
    printed = []

    async def stream(request):
        if not request.HasField("since"):
            await asyncio.sleep(0.02)
            raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata())
        yield SwarmEvent(id="a")

    session = SimpleNamespace(control=SimpleNamespace(Events=stream), doubt_manager=lambda: None)
    await events.follow(session, EventsRequest(follow=True), SimpleNamespace(print=printed.append), None)
    assert len(printed) == 1
