"""Connects this terminal to a program in a container.

    typed keys ──► stdin          a signal, a new size ──► signal, resize
    screen     ◄── stdout         exit status          ◄── exit

Used for a new command (`exec`) and for a task's main process (`attach`): their messages have the same fields. The
terminal is in raw mode only while the program is connected, and is restored before any message about its end.
"""

import asyncio
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import grpc

from flota.client.errors import status_of
from flota.rpc.resuming import is_stream_lost
from flota.specs.syntax.detach_keys import Detaching
from flota.terminal.failures import INTERRUPTED, OUTPUT_CLOSED, CommandFailed, ConnectionLost, discard_output
from flota.terminal.streams import terminal
from flota.v1.tasks_pb2 import (
    AttachRequest,
    AttachResponse,
    AttachStart,
    AttachStarted,
    ExecRequest,
    ExecResponse,
    ExecStart,
    TerminalSize,
)

# Signals forwarded to a program without a terminal. With a terminal, control keys are sent as input bytes.
_PASSED_ON = (signal.SIGINT, signal.SIGTERM, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)
_HUNG_UP = 129
_UNKNOWN = "the command's exit status is unknown, and it may not have finished"


def is_broken(error: BaseException) -> bool:
    """Whether a call failed because its connection broke. gRPC reports INTERNAL if a write detects that first."""
    return is_stream_lost(error) or status_of(error) == "INTERNAL"


class Conversation:
    """One exec or attach session. `hold` runs it and returns the exit status."""

    def __init__(
        self,
        call: Any,
        start: ExecStart | AttachStart,
        keys: bytes,
        *,
        passes_signals: bool = True,
        interrupts: bool = False,
    ) -> None:
        """`call` is an open Exec or Attach call. `keys` are the detach keys, which leave the program running.

        With `interrupts`, Ctrl-C also reaches a program that has a terminal but gets no input.
        """
        self._interrupts = interrupts
        self._call = call
        self._start = start
        self._keys = keys
        self._passes_signals = passes_signals
        self._runs = isinstance(start, ExecStart)
        self._request: Any = ExecRequest if self._runs else AttachRequest
        self._tty = isinstance(start, ExecStart) and start.tty
        self._asked_to_end = 0
        self._detached = False
        # The exit status to report if the client aborted the session, else 0.
        self.given_up = 0
        # The first response of an attach.
        self.attached: AttachStarted | None = None
        # The number of output messages so far.
        self.received = 0
        # Serializes writes to the call.
        self._turn = asyncio.Lock()
        self._tasks: set[asyncio.Task[None]] = set()

    async def hold(self) -> int:
        """Run until the program exits or the user detaches.

        Raises AioRpcError, ConnectionLost, or CommandFailed if the program could not be started.
        """
        start = self._start
        rows, columns = terminal.size()
        if rows and columns:
            start.size.CopyFrom(TerminalSize(rows=rows, columns=columns))
        try:
            await self._say(self._request(start=start))
            first = await self._call.read()
            if not isinstance(first, ExecResponse | AttachResponse):
                await self._call
                raise ConnectionLost(_UNKNOWN)
            if first.WhichOneof("part") == "exit":
                raise CommandFailed(first.exit.error, first.exit.code)
            if isinstance(first, AttachResponse):
                self.attached, self._tty = first.started, first.started.tty
            if isinstance(start, ExecStart) and start.detach:
                return 0
            if self._tty and start.stdin:
                with terminal.raw():
                    return await self._relay()
            return await self._relay()
        finally:
            for task in self._tasks:
                task.cancel()
            self._call.cancel()

    async def _relay(self) -> int:
        handlers: dict[signal.Signals, Any] = {signal.SIGHUP: self._abort}
        if self._tty:
            handlers[signal.SIGWINCH] = self._resized
            handlers[signal.SIGTERM] = self._abort
            self._resized()
            if self._interrupts and not self._start.stdin:
                handlers[signal.SIGINT] = lambda: self._pass_on(signal.SIGINT)
        elif self._passes_signals:
            handlers |= {number: lambda number=number: self._pass_on(number) for number in _PASSED_ON}
        with terminal.signals(handlers):
            if self._start.stdin:
                self._do(self._send_input())
            try:
                return await self._listen()
            except asyncio.CancelledError:
                if not self.given_up and not self._detached:
                    raise
                return self.given_up
            except BrokenPipeError:
                # Other commands exit with 0 on a closed pipe, but here 0 would claim that the program succeeded.
                discard_output()
                self._abort(OUTPUT_CLOSED)
                return self.given_up
            except grpc.aio.AioRpcError as error:
                if is_broken(error):
                    raise ConnectionLost(_UNKNOWN, error.details()) from error
                raise

    async def _listen(self) -> int:
        async for answer in self._answers():
            match answer.WhichOneof("part"):
                case "stdout":
                    _write(sys.stdout, answer.stdout)
                case "stderr":
                    _write(sys.stderr, answer.stderr)
                case "exit":
                    return answer.exit.code
                case _:
                    continue
            self.received += 1
        if self._detached:
            return 0
        raise ConnectionLost(_UNKNOWN)

    async def _answers(self) -> AsyncIterator[ExecResponse | AttachResponse]:
        while isinstance(answer := await self._call.read(), ExecResponse | AttachResponse):
            yield answer
        # Raises the error, if there was one.
        code = await self._call.code()
        if code.value[0]:
            await self._call

    async def _send_input(self) -> None:
        detaching = Detaching(self._keys if self._tty else b"")
        async for data in terminal.typed():
            data, leave = detaching.feed(data)
            if data:
                await self._say(self._request(stdin=data))
            if leave:
                self._detached = True
                if self._runs:
                    await self._say(ExecRequest(detach=True))
                else:
                    self._call.cancel()
                return
        await self._say(self._request(close_stdin=True))

    async def _say(self, request: Any) -> None:
        async with self._turn:
            # The reading side reports how the call ended.
            with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
                await self._call.write(request)

    def _resized(self) -> None:
        rows, columns = terminal.size()
        if rows and columns:
            self._do(self._say(self._request(resize=TerminalSize(rows=rows, columns=columns))))

    def _pass_on(self, number: signal.Signals) -> None:
        if number in (signal.SIGINT, signal.SIGTERM):
            self._asked_to_end += 1
            if self._asked_to_end > 1:
                # The command ignored the first signal. Aborting the call makes its node kill it.
                self._abort(INTERRUPTED)
                return
        self._do(self._say(self._request(signal=number.name)))

    def _abort(self, status: int = _HUNG_UP) -> None:
        self.given_up = status
        self._call.cancel()

    def _do(self, work: Any) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


def _write(to: Any, data: bytes) -> None:
    to.buffer.write(data)
    to.buffer.flush()
