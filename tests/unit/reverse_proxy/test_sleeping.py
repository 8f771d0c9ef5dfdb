"""Sleeping services: the time of their last request, and which requests are held."""

import asyncio
from pathlib import Path

from flota.reverse_proxy.configuration import configuration
from flota.reverse_proxy.model import State, Target
from flota.reverse_proxy.sleeping import LastRequests, Sample, Sleepers, samples
from flota.rpc.channels import local_channel
from flota.v1.routes_pb2 import HttpRoute


def test_the_last_request_is_tracked_across_routes_and_haproxy_processes() -> None:
    statistics = (
        "# pxname,svname,scur,lastsess,\n"
        "a-1,BACKEND,0,70,\na-2,BACKEND,0,40,\nb-1,BACKEND,2,90,\nc-1,BACKEND,0,-1,\nz-1,BACKEND,1,0,\na-1,t1,1,0,\n"
    )
    now = samples(statistics, {"a-1": "a", "a-2": "a", "b-1": "b", "c-1": "c"})
    assert now == {"a": Sample(0, 40), "b": Sample(2, 90), "c": Sample(0, None)}
    last = LastRequests()
    last.take(7, now, 1000, alive=lambda process: True)
    assert last.since({}) == {"a": 960, "b": 1000}
    # A new process without requests takes over, while the old one still serves a websocket.
    fresh = dict.fromkeys("abc", Sample(0, None))
    last.take(8, fresh, 1100, alive=lambda process: process == 7)
    assert last.since({"a": 960}) == {"b": 1100}
    last.take(8, fresh, 1200, alive=lambda process: False)
    assert last.since({"a": 960, "b": 1100}) == {}


def test_only_requests_for_sleeping_services_are_held(tmp_path: Path) -> None:
    sleeper = Target("a", HttpRoute(host="a.example.com"), {}, "a", 60.0)
    other = Target("b", HttpRoute(host="b.example.com"), {})
    text = configuration(State((sleeper, other)), tmp_path, "user nobody").text()
    assert text.count("lua.wait a.example.com-") == text.count("lua.wait") == 1
    assert "lua.wait" not in configuration(State((other,)), tmp_path, "user nobody").text()


async def test_the_reporter_ends_with_its_session_although_no_service_sleeps(tmp_path):
    """Otherwise the session's connection stays open for as long as the worker runs."""
    retired = asyncio.Event()
    async with local_channel(f"unix://{tmp_path}/manager.sock") as channel:
        reporting = asyncio.create_task(Sleepers(tmp_path / "admin", None, int).run(channel, retired))
        await asyncio.sleep(0)
        retired.set()
        await asyncio.wait_for(reporting, 30)
