"""A user's node-local call holds a stream to the leader, which writes the call's audit record."""

import asyncio

import pytest

from flota.manager.access.users import Users
from flota.manager.store import Store
from flota.rpc.auth.callers import Caller, set_caller
from flota.rpc.errors import PermissionDenied
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.users_pb2 import HoldRightRequest
from tests.simulation.scenes import on_virtual_time
from tests.unit.manager.access.team import ADMIN, VIEWER


class Leader:
    """`errors` has the error of each finished audit record."""

    def __init__(self, role):
        set_caller(Caller(Kind.CALLER_USER, user="ann", user_role=role))
        self.errors = []
        self.users = Users(Store(), note=lambda *_: self.errors.append)

    async def hold(self, method="ExecIn", **fields):
        stream = self.users.HoldRight(HoldRightRequest(method=f"/flota.v1.Containers/{method}", **fields), None)
        await anext(stream)
        return stream


@on_virtual_time
async def test_a_call_is_recorded_after_five_seconds_and_its_stream_stays_open():
    leader = Leader(ADMIN)
    held = asyncio.ensure_future(anext(await leader.hold(id="1")))
    await asyncio.sleep(4)
    assert leader.errors == []
    await asyncio.sleep(2)
    assert (leader.errors, held.done()) == ([""], False)
    held.cancel()


async def test_a_call_that_fails_early_gets_one_record_with_its_error():
    leader = Leader(ADMIN)
    streams = [await leader.hold(id="1"), await leader.hold(id="1", error="no such container")]
    for stream in streams:
        await stream.aclose()
    assert leader.errors == ["no such container"]


@pytest.mark.parametrize(("method", "errors"), [("ExecIn", [""]), ("ListContainers", [])])
async def test_a_call_without_an_id_is_recorded_at_once_unless_it_only_reads(method, errors):
    leader = Leader(ADMIN)
    stream = await leader.hold(method)
    assert leader.errors == errors
    await stream.aclose()


async def test_a_refused_call_is_recorded():
    leader = Leader(VIEWER)
    with pytest.raises(PermissionDenied) as refusal:
        await leader.hold(id="1")
    assert leader.errors == [str(refusal.value)]
