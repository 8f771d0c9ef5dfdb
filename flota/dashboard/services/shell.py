"""The task page and its web terminal, which is connected to `Tasks.Exec`."""

import asyncio
import json
from collections.abc import Mapping
from typing import Any

import grpc
from aiohttp import WSMsgType, web

from flota.base.background import cancel
from flota.client.text.formatting import seconds_of, short_image
from flota.client.text.summaries import display_name, waiting_note
from flota.dashboard.rendering.charts import charts
from flota.dashboard.rendering.pages import CLUSTER, FIGURES, VIEWS, require, session_of, show
from flota.dashboard.rendering.problems import problems_of
from flota.dashboard.services.services import Editable
from flota.dashboard.state.periods import period_of
from flota.dashboard.state.view_models import task_renamer
from flota.specs.rollout.slots import state_word
from flota.specs.task_states import is_terminal
from flota.v1.objects_pb2 import Task
from flota.v1.tasks_pb2 import ExecRequest, ExecStart, TerminalSize
from flota.v1.types_pb2 import TaskState

routes = web.RouteTableDef()

# Starts bash, ash or sh, whichever the image has first.
_SHELL = ("sh", "-c", "for shell in bash ash sh; do command -v $shell >/dev/null && exec $shell; done; exec sh")
_MAX_TYPED = 1 << 20
_MAX_ROWS, _MAX_COLUMNS = 1000, 2000


def find(request: web.Request) -> Task:
    """The task in the URL. Raises HTTPNotFound."""
    task = request.app[CLUSTER].tables.task_named(request.match_info["id"])
    if task is None:
        raise web.HTTPNotFound(text="This task is gone: its service may have a newer one in its place.")
    return task


@routes.get("/tasks/{id}")
async def task(request: web.Request) -> web.StreamResponse:
    """Render the page of a task."""
    app = request.app
    editable = Editable(request)

    async def make() -> Mapping[str, Any]:
        period = period_of(request.query)
        found = find(request)
        nodes = {node.id: node.name for node in app[VIEWS].nodes(app[CLUSTER].tables)}
        services = (view for view in app[VIEWS].services(app[CLUSTER].tables) if view.id == found.service_id)
        cell = next((cell for service in services for cell in service.cells if cell.id == found.id), None)
        return {
            "task": found,
            "problems": problems_of(request, "service", found.service_annotations.name),
            "named": task_renamer(
                app[CLUSTER].tables.of_service.get(found.service_id, {}).values(), app[CLUSTER].storage.homes
            ),
            "is_ready": cell is not None and cell.style in ("ok", "new", "old"),
            "name": display_name(found) if found.slot else found.service_annotations.name,
            "node": nodes.get(found.node_id, ""),
            "image": short_image(found.spec.container.image),
            "state": cell.state if cell else state_word(found),
            "why": cell.note if cell else found.status.error or waiting_note(found),
            "since": seconds_of(found.status.timestamp),
            "runs": found.status.state == TaskState.TASK_STATE_RUNNING,
            "may_enter": await editable(found.service_id),
            "over": is_terminal(found),
            "decisions": [(seconds_of(each.at), each.by, each.text) for each in found.decisions],
            "addresses": [address for each in found.networks for address in each.addresses],
            "charts": charts(app[FIGURES].points(found.id, period), period),
            "period": period,
        }

    return await show(request, "task.html", make)


@routes.get("/tasks/{id}/shell")
async def shell(request: web.Request) -> web.StreamResponse:
    """The page with the terminal."""
    require(request, await Editable(request)(find(request).service_id), "open a shell in this task")

    async def make() -> Mapping[str, Any]:
        found = find(request)
        return {"task": found, "name": display_name(found) if found.slot else found.service_annotations.name}

    return await show(request, "shell.html", make, live=False)


@routes.get("/tasks/{id}/terminal")
async def terminal(request: web.Request) -> web.StreamResponse:
    """Serve the terminal's WebSocket.

    Binary messages carry input and output; text messages carry resizes and the exit.
    """
    found = find(request)
    socket = web.WebSocketResponse(heartbeat=20, max_msg_size=_MAX_TYPED)
    await socket.prepare(request)
    call = session_of(request).tasks.Exec()
    start = ExecStart(task=found.id, command=_SHELL, tty=True, stdin=True, env=["TERM=xterm-256color"])
    await call.write(ExecRequest(start=start))
    showing = asyncio.create_task(_show(call, socket))
    try:
        async for message in socket:
            if message.type == WSMsgType.BINARY:
                await call.write(ExecRequest(stdin=message.data))
            elif message.type == WSMsgType.TEXT and (size := size_of(message.data)) is not None:
                await call.write(ExecRequest(resize=size))
    except grpc.aio.AioRpcError, asyncio.InvalidStateError:
        # The shell has exited. `_show` reports its status.
        await showing
    finally:
        # End the shell when its page is closed.
        call.cancel()
        await cancel(showing)
    return socket


def size_of(text: str) -> TerminalSize | None:
    """Parse the JSON list [rows, columns]. Return None if it is invalid."""
    try:
        rows, columns = json.loads(text)
    except ValueError, TypeError:
        return None
    if not (isinstance(rows, int) and isinstance(columns, int)):
        return None
    if not (0 < rows <= _MAX_ROWS and 0 < columns <= _MAX_COLUMNS):
        return None
    return TerminalSize(rows=rows, columns=columns)


async def _show(call: Any, socket: web.WebSocketResponse) -> None:
    """Forward the shell's output until it ends."""
    how = "The connection to the task has ended."
    try:
        async for answer in call:
            match answer.WhichOneof("part"):
                case "stdout":
                    await socket.send_bytes(answer.stdout)
                case "exit":
                    how = answer.exit.error or f"The shell has ended with status {answer.exit.code}."
    except grpc.aio.AioRpcError as error:
        how = error.details() or error.code().name
    if not socket.closed:
        await socket.send_str(json.dumps({"end": how}))
        await socket.close()
