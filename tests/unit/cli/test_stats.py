"""`flota stats` through a change of leader."""

from types import SimpleNamespace

import grpc
import pytest

from flota.cli.streams import stats
from flota.v1.control_pb2 import ListNodesResponse
from flota.v1.tasks_pb2 import StatsResponse
from flota.v1.types_pb2 import NodeState


def failure(code):
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), "")


@pytest.fixture
def session():
    """The leader m1 dies after the first samples, and the task `db` with it."""
    running = {"db": "m1", "web": "w1"}

    async def list_nodes(_):
        state = NodeState.NODE_STATE_READY if "db" in running else NodeState.NODE_STATE_DOWN
        return ListNodesResponse(nodes=[{"id": "m1", "description": {"hostname": "m1"}, "status": {"state": state}}])

    async def samples(request):
        if set(request.tasks) - set(running):
            raise failure(grpc.StatusCode.FAILED_PRECONDITION)
        for name in request.tasks or running:
            yield StatsResponse(node_id=running[name], tasks=[{"name": name, "task_id": f"id-{name}"}])
        if running.pop("db", None):
            raise failure(grpc.StatusCode.UNAVAILABLE)

    return SimpleNamespace(
        control=SimpleNamespace(ListNodes=list_nodes), tasks=SimpleNamespace(Stats=samples), doubt_manager=lambda: None
    )


@pytest.mark.parametrize(("named", "shown"), [((), ["web"]), (("db", "web"), ["web"]), (("db",), [])])
async def test_stats_continue_with_the_tasks_that_still_run(session, capsys, named, shown):
    board = stats.Board()
    await stats.watch(session, named, board, live=False)
    assert [row["Name"] for row in board.rows()] == shown
    assert ("node m1 is down" in capsys.readouterr().err) == (not named)


async def test_a_task_that_does_not_run_at_the_start_is_an_error(session):
    with pytest.raises(grpc.aio.AioRpcError):
        await stats.watch(session, ["web", "typo"], stats.Board(), live=False)
