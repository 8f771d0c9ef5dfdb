"""Background tasks: an error in a task that is never awaited is still reported.

    essential(work, name)   the process is of no use without it: its error ends the process, which says why
    lasting(run, name)      `run` again and again: after an error with backoff
    to_the_end(work)        awaited, and finished even if its caller is cancelled
    cancel(task, …)         cancelled, and awaited until they have ended
    TaskGroup               asyncio's, after whose failure the task that waited for it can go on

Tasks in a TaskGroup or `gather` raise their errors there and need neither. The main function of each process installs a
`Watch`, which logs every exception that asyncio reports as never retrieved, and ends the process for those of essential
tasks.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from types import TracebackType
from typing import Any, TypeVar

import structlog

from flota.base import conditions
from flota.base.backoff import Backoff
from flota.base.conditions import Code

T = TypeVar("T")
_log = structlog.get_logger("background")
_ESSENTIAL = "essential"
_FIRST_PAUSE = 0.1
_MAX_PAUSE = 10.0
# After a run of so many seconds the backoff starts again at its first value.
_STABLE = 30.0
# Seconds without an error after which a restarted task no longer counts as failing.
_RECOVERED_AFTER = 90.0


class TaskGroup(asyncio.TaskGroup):
    """To be used in place of asyncio's, which cancels the task that waits for it when one of its own fails, and does
    not take that back.

    With Python 3.11.2 (Debian 12) the next `asyncio.timeout` in that task would raise CancelledError when its time is
    over, and the task would end without a word. (Later versions only count wrong: `asyncio.Task.cancelling`.)
    """

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        # What was asked for before, asyncio takes back by itself.
        was_asked = self._is_parent_cancelled()
        try:
            await super().__aexit__(kind, error, trace)
        except BaseExceptionGroup:
            task = asyncio.current_task()
            if task is not None and task.cancelling() and self._is_parent_cancelled() and not was_asked:
                task.uncancel()
            raise

    def _is_parent_cancelled(self) -> bool:
        return bool(getattr(self, "_parent_cancel_requested", False))


def essential(work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
    """Start `work`. Its owner cancels it; an error in it ends the process."""
    task = asyncio.create_task(work, name=name)
    task.add_done_callback(_report_failure)
    return task


def _report_failure(task: asyncio.Task[None]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        task.get_loop().call_exception_handler(
            {"message": f"{task.get_name()} ended by an error", "exception": error, "task": task, _ESSENTIAL: True}
        )


async def lasting(run: Callable[[], Awaitable[None]], name: str) -> None:
    """Await `run` until it returns or is cancelled. Errors restart it, and repeated ones become a node condition."""
    backoff = Backoff(_FIRST_PAUSE, _MAX_PAUSE, jitter=0)
    loop = asyncio.get_running_loop()
    while True:
        began = loop.time()
        try:
            return await run()
        except Exception as error:  # noqa: BLE001 - it is logged, and begins again
            if loop.time() - began > _STABLE:
                backoff.reset()
            pause = backoff.next_delay()
            _log.error(
                "a background task failed, restarting it",
                part=name,
                reason=reason(error),
                again_in=pause,
                exc_info=error,
            )
            conditions.report(Code.COMPONENT_FAILING, name, reason(error), ttl=_RECOVERED_AFTER)
        await asyncio.sleep(pause)


async def to_the_end(work: Awaitable[T]) -> T:
    """Await `work` to its end even if the caller is cancelled; the cancellation is raised afterwards."""
    task = asyncio.ensure_future(work)
    cancelled: asyncio.CancelledError | None = None
    while not task.done():
        try:
            await asyncio.shield(task)
        except asyncio.CancelledError as error:
            cancelled = error
        except Exception:  # noqa: BLE001 - raised by the result below
            break
    if cancelled:
        if not task.cancelled():
            task.exception()  # seen
        raise cancelled
    return task.result()


async def cancel(*tasks: "asyncio.Future[Any] | None") -> None:
    """Cancel tasks and wait until they have ended, in whatever way; None is skipped."""
    given = [task for task in tasks if task is not None]
    for task in given:
        task.cancel()
    await asyncio.gather(*given, return_exceptions=True)


async def until_any_set(*events: asyncio.Event, limit: float | None = None) -> None:
    """Wait until one of the events is set, or for `limit` seconds."""
    waits = [asyncio.create_task(event.wait()) for event in events]
    try:
        await asyncio.wait(waits, timeout=limit, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await cancel(*waits)


def reason(error: BaseException) -> str:
    """An error in one line. Of a group of errors the first."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return " ".join(f"{type(error).__name__}: {error}".split())


class Watch:
    """Installed for the running loop; `end` is called once, with the reason, when an essential task has failed."""

    def __init__(self, end: Callable[[str], None]) -> None:
        # Why the process has to end; empty while all is well.
        self.reason = ""
        self._end = end
        asyncio.get_running_loop().set_exception_handler(self._handle)

    def _handle(self, _: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        message, error = context["message"], context.get("exception")
        _log.error("unhandled error in a background task", what=message, exc_info=error)
        if context.get(_ESSENTIAL) and error is not None:
            self.fail(f"{message}: {reason(error)}")

    def fail(self, why: str) -> None:
        """The process has to end."""
        if not self.reason:
            self.reason = why
            self._end(why)
