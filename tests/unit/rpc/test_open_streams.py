import asyncio
from typing import Any

import grpc
import pytest

from flota.rpc.auth.callers import Caller
from flota.rpc.contract import methods
from flota.rpc.forward import kind_of, rpc_handler
from flota.rpc.open_streams import Calling, OpenStreams
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.types_pb2 import NodeRole
from flota.v1.users_pb2 import UserRole

OPERATOR = UserRole.USER_ROLE_OPERATOR
WORKER = Caller(Kind.CALLER_WORKER, "n1", NodeRole.NODE_ROLE_WORKER)
MANAGER = Caller(Kind.CALLER_MANAGER, "n1", NodeRole.NODE_ROLE_MANAGER)


class Context:
    """A fake gRPC call context."""

    def peer(self) -> str:
        return "ipv4:10.0.0.1:1"

    async def abort(self, code: grpc.StatusCode, details: str, trailers: object = ()) -> None:
        raise PermissionError(code, details)


async def test_a_stream_opened_during_a_brief_promotion_is_closed_after_the_demotion() -> None:
    now, polls = WORKER, asyncio.Semaphore(0)

    def who(_: Calling) -> Caller:
        polls.release()
        return now

    streams = OpenStreams(who, interval=0.001)

    async def endless(request: Any, context: Any) -> Any:
        await asyncio.Event().wait()
        yield request

    def opened(path: str) -> "asyncio.Task[object]":
        made = grpc.unary_stream_rpc_method_handler(endless)
        handler = streams.keep(methods()[path], made, lambda _: Calling(WORKER))
        return asyncio.create_task(anext(handler.unary_stream(None, Context())))

    session = opened("/flota.v1.Dispatcher/Session")
    for _ in range(3):
        await polls.acquire()
    now = MANAGER
    watch = opened("/flota.v1.Control/Watch")
    await asyncio.sleep(0)
    now = WORKER
    done, _ = await asyncio.wait([session, watch], return_when=asyncio.FIRST_COMPLETED, timeout=60)
    assert done == {watch}
    assert isinstance(watch.exception(), PermissionError)
    session.cancel()


@pytest.mark.parametrize(("role", "stacks"), [(UserRole.USER_ROLE_ADMIN, ()), (OPERATOR, ()), (OPERATOR, ("a", "b"))])
@pytest.mark.parametrize("name", ["Tasks/Exec", "Logs/SubscribeLogs", "Control/Watch"])
async def test_a_stream_ends_when_its_user_loses_a_role_or_a_stack(
    role: Any, stacks: tuple[str, ...], name: str
) -> None:
    now = Caller(Kind.CALLER_USER, user="ann", user_role=role, stacks=frozenset(stacks))
    streams = OpenStreams(lambda _: now, interval=0.001)

    async def endless(request: Any, context: Any) -> Any:
        await asyncio.Event().wait()
        yield request

    method = methods()[f"/flota.v1.{name}"]
    handler = streams.keep(method, rpc_handler(method, None, endless, None, None), lambda _: Calling(now))
    stream = asyncio.create_task(anext(getattr(handler, kind_of(method))(None, Context())))
    await asyncio.sleep(0)
    now = Caller(Kind.CALLER_USER, user="ann", user_role=OPERATOR, stacks=frozenset("a"))
    with pytest.raises(PermissionError, match="were reduced"):
        await asyncio.wait_for(stream, 60)
