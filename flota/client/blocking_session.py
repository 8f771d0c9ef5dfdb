"""A session for commands that only read from the local daemon. Its calls block and need no event loop.

Each call is first tried with flota.rpc.blocking_read. After the first one that fails, an ordinary session makes all
calls, so errors and warnings are the same as in other commands.
"""

import functools
import time
from collections.abc import Awaitable, Callable, Coroutine
from importlib import import_module
from typing import Any, cast
lazy import asyncio

lazy import grpc.aio
lazy from google.protobuf.message_factory import GetMessageClass

from flota.client.connection.addresses import socket_path
from flota.client.connection.targets import Target
from flota.client.session import Session
from flota.rpc import blocking_read
lazy from flota.v1 import containers_pb2_grpc, control_pb2_grpc, local_pb2_grpc, volume_copies_pb2_grpc

_READS = ("Get", "List", "Info", "Inspect")


class DirectSession(Session):
    """A Session without streams, used through `run`. Coroutines must call `gather` instead of using asyncio."""

    def __init__(self, target: Target, warn: Callable[[str], None], on_stale: Callable[[str], None]) -> None:
        super().__init__(target, "", warn, on_stale)
        self._ordinary = Session(target, "", warn, on_stale)
        self._runner: asyncio.Runner | None = None

    def run(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` to completion. A failed call is raised as a ClientError."""
        try:
            with self.typed_errors():
                work.send(None)
        except StopIteration:
            pass
        else:
            raise RuntimeError("a command with a DirectSession waits for something other than its calls")
        finally:
            work.close()
            if self._runner is not None:
                with self._runner:
                    self._runner.run(self._ordinary.close())

    @property
    def channel(self) -> grpc.aio.Channel:
        """A channel substitute for the generated stubs of other services."""
        return cast("grpc.aio.Channel", _Channel(self))

    @functools.cached_property
    def control(self) -> control_pb2_grpc.ControlAsyncStub:
        return cast("control_pb2_grpc.ControlAsyncStub", _Stub(self, "control", "Control"))

    @functools.cached_property
    def local(self) -> local_pb2_grpc.LocalAsyncStub:
        return cast("local_pb2_grpc.LocalAsyncStub", _Stub(self, "local", "Local"))

    @functools.cached_property
    def agent(self) -> local_pb2_grpc.AgentAsyncStub:
        return cast("local_pb2_grpc.AgentAsyncStub", _Stub(self, "local", "Agent"))

    @functools.cached_property
    def containers(self) -> containers_pb2_grpc.ContainersAsyncStub:
        return cast("containers_pb2_grpc.ContainersAsyncStub", _Stub(self, "containers", "Containers"))

    @functools.cached_property
    def volume_copies(self) -> volume_copies_pb2_grpc.VolumeCopiesAsyncStub:
        return cast("volume_copies_pb2_grpc.VolumeCopiesAsyncStub", _Stub(self, "volume_copies", "VolumeCopies"))

    async def gather(self, *calls: Awaitable[Any]) -> list[Any]:
        """Run the calls sequentially and return their results."""
        try:
            return [await call for call in calls]
        finally:
            for call in calls:
                if isinstance(call, Coroutine):
                    call.close()

    async def call(self, path: str, parse: Callable[[bytes], Any], request: Any, **options: Any) -> Any:
        """Make a unary call. `options` are gRPC's call options. Raises AioRpcError."""
        data = request.SerializeToString()
        if self._runner is None:
            only_reads = path.rpartition("/")[2].startswith(_READS)
            timeout, began = options.get("timeout"), time.monotonic()
            if only_reads and (answer := blocking_read.read(socket_path(self.host), path, data, timeout)) is not None:
                return parse(answer)
            if timeout is not None:
                # The timeout is for both attempts together.
                options["timeout"] = max(0, timeout - (time.monotonic() - began))
            self._runner = asyncio.Runner()

        async def with_grpc() -> Any:
            return await self._ordinary.channel.unary_unary(path, response_deserializer=parse)(data, **options)

        return self._runner.run(with_grpc())


class _Stub:
    """A stub built from a service's descriptor, because the generated stub would import gRPC."""

    def __init__(self, session: DirectSession, file: str, service: str) -> None:
        self._session = session
        self._service = import_module(f"flota.v1.{file}_pb2").DESCRIPTOR.services_by_name[service]

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        answer = GetMessageClass(self._service.methods_by_name[name].output_type)
        return functools.partial(self._session.call, f"/{self._service.full_name}/{name}", answer.FromString)


class _Channel:
    def __init__(self, session: DirectSession) -> None:
        self._session = session

    def unary_unary(self, path: str, *, response_deserializer: Callable[[bytes], Any], **_: Any) -> Any:
        return functools.partial(self._session.call, path, response_deserializer)

    def unary_stream(self, path: str, **_: Any) -> None:
        """Do nothing. This exists because a generated stub binds all its methods on creation."""

    stream_unary = stream_stream = unary_stream
