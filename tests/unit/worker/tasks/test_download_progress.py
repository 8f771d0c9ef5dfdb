"""A slow download shows in its task's status, and keeps the task's attempts from running out."""

import asyncio
from functools import partial

import pytest

from flota.base.fairness import current_owner
from flota.rpc.errors import Unavailable
from flota.specs.messages.status_phrases import download_in_words
from flota.terminal.output.tasks import print_tasks
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import TaskState
from flota.worker.images.distribution.pull import Puller
from flota.worker.images.progress import Arrivals, Progress, Transfer, ignore, observing
from flota.worker.tasks.download_progress import DownloadProgress
from tests.unit.worker.node import Life, task, virtual
from tests.unit.worker.tasks.support import Downloading


@pytest.mark.parametrize(
    ("sizes", "reported_at"),
    [(range(1, 10), []), (range(1, 80), [11, 41, 71]), ([1] * 80, [])],
    ids=["quick", "slow", "stalled"],
)
@virtual
async def test_only_a_slow_download_that_advances_is_reported(sizes, reported_at: list[int]) -> None:
    life = Life(Downloading(list(sizes)), task())
    await life.until("RUNNING")
    began, *reports = (at for at, state, _ in life.seen if state == "PREPARING")
    assert [round(at - began) for at in reports] == reported_at


@virtual
async def test_service_ps_shows_the_progress(capsys) -> None:
    life = Life(Downloading(list(range(1, 80))), task())
    for seconds, shown in ((5, "Preparing "), (10, "Preparing (11MiB of 100MiB) ")):
        await asyncio.sleep(seconds)
        print_tasks([Task(id="t", slot=1, status=life.controller.status)], {}, form="{{.CurrentState}}")
        state = capsys.readouterr().out
        assert state.startswith(shown)
        assert state.count("(") == shown.count("(")
    await life.until("RUNNING")


@pytest.mark.parametrize(("step", "state"), [(1, "RUNNING"), (0, "REJECTED")], ids=["advancing", "stalled"])
@virtual
async def test_interruptions_count_only_without_progress(step: int, state: str) -> None:
    life = Life(Downloading([size for attempt in range(15) for size in (1 + attempt * step, None)]), task())
    await asyncio.sleep(100)
    assert life.controller.status.state == TaskState.Value(f"TASK_STATE_{state}")


@pytest.mark.parametrize(
    ("stacks_ahead", "step", "shown"),
    [("a" * 8, 1, ["80MiB", "320MiB"]), ("b" * 7 + "c" * 7, 1, ["140MiB", "560MiB"]), ("a" * 8, 0, []),
     ("A" * 8 + "b", 1, [])],
    ids=["its stack's limit", "the node's limit", "stalled", "only a pull that is not in its way advances"],
)  # fmt: skip
@virtual
async def test_a_queued_pull_advances_with_the_pulls_ahead_of_it(
    stacks_ahead: str, step: int, shown: list[str]
) -> None:
    """Each letter is a pull of that stack. One in upper case hangs."""
    puller, reports, lines = Puller(None, None, None, None, None), [], []

    async def pull(number: int, stack: str) -> None:
        async def download(report) -> str:
            for second in range(45):
                await asyncio.sleep(1)
                report(Progress("Downloading", (1 + second * step * stack.islower()) << 20, 100 << 20))
            return "id"

        current_owner.set(stack.lower())
        await puller._share((str(number),), ignore, download)

    async def nothing(report) -> str:
        return "id"

    ahead = asyncio.gather(*(pull(*numbered) for numbered in enumerate(stacks_ahead)))
    await asyncio.sleep(0.5)
    current_owner.set("a")
    with observing(DownloadProgress(asyncio.get_running_loop().time, reports.append).note):
        await puller._share(("queued",), lines.append, nothing)
    await ahead
    assert list(map(download_in_words, reports)) == [f"queued, {size} of other images" for size in shown]
    assert not lines, "the output of `image pull` has only the image's own bytes"


@pytest.mark.parametrize(("ahead", "advances"), [(8, 8), (7, 0)], ids=["queued", "with a slot"])
@virtual
async def test_a_pull_is_queued_behind_pulls_that_began_at_the_same_moment(ahead: int, advances: int) -> None:
    puller, seen = Puller(None, None, None, None, None), []

    async def download(report) -> None:
        await asyncio.sleep(1)
        report(Progress("Downloading", 1, 100))
        await asyncio.sleep(1)

    async def last() -> None:
        with observing(seen.append):
            await puller._share(("last",), ignore, lambda _: asyncio.sleep(5))

    await asyncio.gather(*(puller._share((str(number),), ignore, download) for number in range(ahead)), last())
    assert len(seen) == advances


@pytest.mark.parametrize(
    ("step", "logins", "pause", "advances"),
    [(0, 1, 0, 1), (1, 1, 0, 3), (0, 2, 0, 1), (0, 1, 61, 3)],
    ids=["the same bytes", "further bytes", "the same bytes with two logins", "new pulls after a minute"],
)
@virtual
async def test_a_pull_that_keeps_failing_advances_the_queue_only_with_new_bytes(
    step: int, logins: int, pause: int, advances: int
) -> None:
    puller, seen = Puller(None, None, None, None, None), []
    others = asyncio.gather(
        *(puller._share((name,), ignore, lambda _: asyncio.sleep(999)) for name in "1234567"[: 8 - logins])
    )

    async def fail(size: int, report) -> str:
        await asyncio.sleep(1)
        report(Progress("Downloading", size, 100))
        raise Unavailable("interrupted")

    for attempt in range(3):
        work = partial(fail, 1 + attempt * step)
        failing = [asyncio.create_task(puller._share(("failing", login), ignore, work)) for login in range(logins)]
        await asyncio.sleep(0.5)
        with observing(seen.append):
            await puller._share(("queued",), ignore, lambda _: asyncio.sleep(0))
        for pull in failing:
            with pytest.raises(Unavailable):
                await pull
        await asyncio.sleep(pause)
    await others
    assert len(seen) == advances


@pytest.mark.parametrize(("second", "counted"), [("a", 60), ("b", 100)], ids=["again", "another of the same size"])
@virtual
async def test_a_download_is_known_by_its_layers(second: str, counted: int) -> None:
    arrivals = Arrivals()
    await asyncio.sleep(1)
    for layer, done in (("a", 60), (second, 40)):
        transfer = Transfer("Downloading", arrivals.note)
        transfer.sizes = {layer: 100}
        transfer.note(layer, done, "")
    assert arrivals.bytes == counted
