"""Threads for an event loop's blocking calls.

As `run_in_executor` with a pool, in less than half the processor time: a worker makes a dozen such calls for each
container.

While calls wait for a thread, results go to the loop in batches. Both sides then run the same code many times in a row,
with warm processor caches, instead of taking the interpreter from each other after every call.
"""

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Any, Generic, NamedTuple, TypeVar

T = TypeVar("T")

# Seconds that a result waits for those of queued calls at most.
MAX_BATCH = 0.05


class _Kept(asyncio.Future[T]):
    """A future whose caller is cancelled only once it is done."""

    def cancel(self, msg: Any = None) -> bool:
        return False


class _Call(NamedTuple, Generic[T]):
    function: Callable[[], T]
    future: asyncio.Future[T]
    loop: asyncio.AbstractEventLoop


class Threads:
    """`most` threads, started when there is something to do. On one event loop; `stop` after the last call."""

    def __init__(self, name: str, most: int = 1, begin: Callable[[], object] = lambda: None) -> None:
        """`begin` is called first on each thread; if that fails, so do all calls there."""
        self._name = name
        self._most = most
        self._begin = begin
        self._threads: list[threading.Thread] = []
        self._under_way = 0
        self._calls: SimpleQueue[_Call[Any] | None] = SimpleQueue()
        self._results: deque[tuple[asyncio.Future[Any], object, BaseException | None]] = deque()
        # Whether the loop will come for the results by itself, and its timer for that.
        self._is_batching = False
        self._timer: asyncio.TimerHandle | None = None

    def call(self, function: Callable[[], T]) -> asyncio.Future[T]:
        """Run `function` on a thread. If the caller is cancelled, it goes on unless it has not begun."""
        loop = asyncio.get_running_loop()
        return self._put(function, loop.create_future(), loop)

    def finish(self, function: Callable[[], T]) -> asyncio.Future[T]:
        """Run `function` on a thread. A caller that is cancelled meanwhile waits for it, and is cancelled then."""
        loop = asyncio.get_running_loop()
        return self._put(function, _Kept(loop=loop), loop)

    def stop(self) -> None:
        """Wait for what has begun, give up the rest, and end the threads."""
        with suppress(Empty):
            while (call := self._calls.get_nowait()) is not None:
                asyncio.Future.cancel(call.future)
        for _ in self._threads:
            self._calls.put(None)
        for thread in self._threads:
            thread.join()
        self._threads.clear()

    def _put(
        self, function: Callable[[], T], future: asyncio.Future[T], loop: asyncio.AbstractEventLoop
    ) -> asyncio.Future[T]:
        self._under_way += 1
        if len(self._threads) < min(self._under_way, self._most):
            # A process that ends without `stop` does not wait for it.
            thread = threading.Thread(target=self._work, name=f"{self._name}_{len(self._threads)}", daemon=True)
            self._threads.append(thread)
            thread.start()
        self._calls.put(_Call(function, future, loop))
        return future

    def _work(self) -> None:
        failure: BaseException | None = None
        try:
            self._begin()
        except BaseException as error:  # noqa: BLE001 - the callers get it
            failure = error
        while (call := self._calls.get()) is not None:
            self._run(call, failure)
            # Until the next one comes, this thread keeps nothing of it.
            del call

    def _run(self, call: _Call[T], failure: BaseException | None) -> None:
        result: T | None = None
        if failure is None and not call.future.cancelled():
            try:
                result = call.function()
            except StopIteration:
                # No coroutine can get this one.
                failure = RuntimeError(f"{call.function} raised StopIteration")
            except BaseException as error:  # noqa: BLE001 - the caller gets it
                failure = error
        self._results.append((call.future, result, failure))
        # The loop may have been closed meanwhile: then nobody waits.
        with suppress(RuntimeError):
            if self._calls.empty():
                call.loop.call_soon_threadsafe(self._deliver)
            elif not self._is_batching:
                self._is_batching = True
                call.loop.call_soon_threadsafe(self._deliver_later)

    def _deliver_later(self) -> None:
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(MAX_BATCH, self._deliver)

    def _deliver(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        # First: a result that comes after the last one taken here must begin a new batch.
        self._is_batching = False
        while self._results:
            self._under_way -= 1
            settle(*self._results.popleft())


def settle(future: asyncio.Future[Any], result: object, error: BaseException | None) -> None:
    """Tell a caller what became of its call, if it still waits."""
    if future.done():
        return
    if error is not None:
        future.set_exception(error)
    else:
        future.set_result(result)
