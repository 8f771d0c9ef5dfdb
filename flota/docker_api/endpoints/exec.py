"""/containers/{id}/exec and /exec/{id}/…: runs commands in containers, over a hijacked connection.

An exec instance stays in memory for an hour after it exits, so that `docker exec` can still read its exit status.
One that is never started stays for a day.
"""

import asyncio
import secrets
import time
from dataclasses import dataclass, field
from typing import Any

import grpc.aio
from aiohttp import web

from flota.base.background import cancel
from flota.docker_api import local_containers
from flota.docker_api.failures import HttpFailure
from flota.docker_api.hijacked_streams import Output, detaching, end, first_of, pass_on, requests, size_of
from flota.docker_api.http import Call, Route, answer, nothing
from flota.docker_api.streams import Hijacked
from flota.docker_api.translation import container
from flota.docker_api.translation.fields import Fields
from flota.docker_api.translation.host_options import console_size
from flota.rpc.errors import InvalidArgument, NotFound
from flota.specs.syntax.detach_keys import Detaching
from flota.v1.tasks_pb2 import (
    ExecRequest,
    ExecStart,
)

_REMEMBERED = 3600.0
_REMEMBERED_UNSTARTED = 24 * 3600.0
_CALL = "/flota.v1.Containers/ExecIn"


@dataclass
class Exec:
    """One command and its state."""

    id: str
    container: str
    start: ExecStart
    # The requested streams.
    stdout: bool
    stderr: bool
    keys: Detaching
    created_at: float
    requests: asyncio.Queue[Any] = field(default_factory=asyncio.Queue)
    running: bool = False
    exit_code: int | None = None
    pid: int = 0
    ended_at: float = 0.0

    def started(self, pid: int) -> None:
        """Record the process id of the started command."""
        self.pid = pid

    def is_expired(self, now: float) -> bool:
        """Whether the instance may be evicted."""
        if self.ended_at:
            return now - self.ended_at > _REMEMBERED
        return not self.running and now - self.created_at > _REMEMBERED_UNSTARTED


_execs: dict[str, Exec] = {}


async def _find(call: Call) -> Exec:
    await call.backend.permit(_CALL, call.name())
    found = _execs.get(call.name())
    if found is None:
        raise NotFound(f"No such exec instance: {call.name()}")
    return found


async def create(call: Call) -> web.StreamResponse:
    """Register a command; `start` runs it."""
    await call.backend.permit(_CALL, call.name())
    local = await local_containers.find(call, call.name())
    task = local.task
    given = await call.body()
    if not given.texts("Cmd"):
        raise InvalidArgument("No exec command specified")
    if (state := container.status(local)) == "paused":
        raise HttpFailure(409, f"Container {call.name()} is paused, unpause the container before exec")
    if state != "running":
        raise HttpFailure(409, f"container {container.container_id(task)} is not running")
    start = ExecStart(
        task=task.id,
        command=given.texts("Cmd"),
        env=given.texts("Env"),
        user=given.text("User"),
        dir=given.text("WorkingDir"),
        tty=given.flag("Tty"),
        stdin=given.flag("AttachStdin"),
        privileged=given.flag("Privileged"),
    )
    _set_size(start, given)
    now = time.monotonic()
    for old in [one.id for one in _execs.values() if one.is_expired(now)]:
        del _execs[old]
    start.id = secrets.token_hex(32)
    keys = detaching(given.text("DetachKeys"), tty=start.tty)
    made = Exec(
        start.id, container.container_id(task), start, given.flag("AttachStdout"), given.flag("AttachStderr"), keys, now
    )
    _execs[made.id] = made
    return answer({"Id": made.id}, 201)


def _set_size(start: ExecStart, given: Fields) -> None:
    if size := console_size(given):
        start.size.rows, start.size.columns = size


async def inspect(call: Call) -> web.StreamResponse:
    """The command's state."""
    found = await _find(call)
    start = found.start
    return answer(
        {
            "ID": found.id,
            "Running": found.running,
            "ExitCode": found.exit_code,
            "ProcessConfig": {
                "entrypoint": start.command[0],
                "arguments": list(start.command[1:]),
                "tty": start.tty,
                "privileged": start.privileged,
                "user": start.user,
            },
            "OpenStdin": start.stdin,
            "OpenStdout": found.stdout,
            "OpenStderr": found.stderr,
            "CanRemove": False,
            "ContainerID": found.container,
            "DetachKeys": "",
            "Pid": found.pid,
        }
    )


async def start(call: Call) -> web.StreamResponse:
    """Run the command and attach it to this connection. The output is multiplexed unless the body sets Tty."""
    found = await _find(call)
    if found.running or found.ended_at:
        raise HttpFailure(409, f"exec {found.id} has run already: make another one")
    given = await call.body()
    _set_size(found.start, given)
    if given.flag("Detach"):
        found.start.detach, found.start.stdin = True, False
        await _start_detached(call, found)
        return nothing()
    found.running = True
    conversation = call.backend.containers.ExecIn(requests(found.requests, ExecRequest(start=found.start)))
    try:
        output = await Output.open(call, raw=given.flag("Tty"), stdout=found.stdout, stderr=found.stderr)
        feeding = asyncio.create_task(_feed(output.wire, found.requests, found.start.stdin, found.keys))
        try:
            found.exit_code = await pass_on(conversation, output, found.started)
        finally:
            await cancel(feeding)
            # Update the state before closing: the client asks for the exit status as soon as it sees EOF.
            found.running, found.ended_at = False, time.monotonic()
            await output.wire.finish()
        return output.wire.response
    finally:
        found.running, found.ended_at = False, time.monotonic()
        end(conversation, found.requests)


async def _start_detached(call: Call, found: Exec) -> None:
    """Run the command in the background and keep its exit status for `inspect`. The command outlives this server.

    Raises HttpFailure if the command cannot be started.
    """
    conversation = call.backend.containers.ExecIn(requests(found.requests, ExecRequest(start=found.start)))
    first = await first_of(conversation)
    if first is None or first.WhichOneof("part") != "started":
        found.ended_at, found.exit_code = time.monotonic(), first.exit.code if first is not None else 126
        end(conversation, found.requests)
        raise HttpFailure(400, first.exit.error if first is not None else "it could not be started")
    found.running, found.pid = True, first.started.pid

    async def follow() -> None:
        try:
            async for message in conversation:
                if message.WhichOneof("part") == "exit":
                    found.exit_code = message.exit.code
        except grpc.aio.AioRpcError:
            # The worker is unreachable, so the exit status is lost.
            pass
        finally:
            found.running, found.ended_at = False, time.monotonic()
            end(conversation, found.requests)

    call.backend.keep(follow(), "exec: until its end")


async def _feed(wire: Hijacked, requests: asyncio.Queue[Any], stdin: bool, keys: Detaching) -> None:
    async for data in wire.chunks():
        if stdin:
            data, leaves = keys.feed(data)
            if data:
                await requests.put(ExecRequest(stdin=data))
            if leaves:
                await requests.put(ExecRequest(detach=True))
                wire.close()
                return
    if not wire.gone and stdin:
        await requests.put(ExecRequest(close_stdin=True))
    elif wire.gone:
        # As in Docker, the command continues when its client disconnects.
        await requests.put(ExecRequest(detach=True))


async def resize(call: Call) -> web.StreamResponse:
    """Resize the command's terminal."""
    found, size = await _find(call), size_of(call)
    if found.running:
        await found.requests.put(ExecRequest(resize=size))
    else:
        found.start.size.CopyFrom(size)
    return nothing()


ROUTES: list[Route] = [
    ("POST", "/containers/{id}/exec", create),
    ("GET", "/exec/{id}/json", inspect),
    ("POST", "/exec/{id}/start", start),
    ("POST", "/exec/{id}/resize", resize),
]
