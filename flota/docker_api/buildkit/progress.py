"""A build's progress as BuildKit's clients show it: steps with their output, from what the builder writes."""

from __future__ import annotations

import asyncio
import hashlib
import re
from collections.abc import AsyncIterator

from google.protobuf.timestamp_pb2 import Timestamp

from flota.docker_api.buildkit.messages_pb2 import StatusResponse, Vertex, VertexLog

# [1/2] STEP 3/4: RUN true. Stages are numbered only if there are several.
_STEP = re.compile(rb"(?:\[(?P<stage>\d+)/(?P<stages>\d+)\] )?STEP (?P<step>\d+)/(?P<steps>\d+): (?P<text>.*)")
_STAGE = re.compile(r"FROM\s.*\sAS\s+(?P<name>\S+)\s*", re.IGNORECASE)
_CACHED = b"--> Using cache "
_COMMIT = re.compile(rb"(?:\[(?P<stage>\d+)/(?P<stages>\d+)\] )?COMMIT.*")
# Ids of layers.
_HIDDEN = re.compile(rb"--> [0-9a-f]{11,}")
# How a line begins that may be one of the above.
_TELLING = (b"STEP ", b"[", b"-->", b"COMMIT")
_EXPORTING = "exporting to image"
# Messages that wait for the client to read them.
_MAX_QUEUED = 256


class Progress:
    """The messages of one build, for one reader."""

    def __init__(self) -> None:
        self._messages: asyncio.Queue[StatusResponse | None] = asyncio.Queue(_MAX_QUEUED)
        self._read = False

    async def tell(self, message: StatusResponse | None) -> None:
        """Add a message, None being the end; wait while a reader is slow. Without one, the oldest is dropped."""
        if self._messages.full() and not self._read:
            self._messages.get_nowait()
        await self._messages.put(message)

    async def messages(self) -> AsyncIterator[StatusResponse]:
        """All messages until the build has ended."""
        self._read = True
        try:
            while (message := await self._messages.get()) is not None:
                yield message
        finally:
            self._read = False
            # A build that waits for its reader goes on.
            while not self._messages.empty():
                self._messages.get_nowait()


class Steps:
    """Turns a build's events into messages. There is one step at a time."""

    def __init__(self, build: str) -> None:
        """`build` makes the steps' digests unique."""
        self._build = build
        self._count = 0
        self._step: Vertex | None = None
        # Stages by number: one may be interrupted for another that its ONBUILD instructions need. b"" is the only one.
        self._stages: dict[bytes, str] = {}
        # An incomplete line that may tell of a step, and whether a line of output is incomplete.
        self._rest = b""
        self._within = False

    def begin(self, name: str) -> StatusResponse:
        """A new step, which ends the former one."""
        answer = self.end()
        self._count += 1
        digest = hashlib.sha256(f"{self._build} {self._count}".encode()).hexdigest()
        self._step = Vertex(digest=f"sha256:{digest}", name=name, started=_now())
        answer.vertexes.append(self._step)
        return answer

    def did(self, what: str, size: int = 0) -> StatusResponse:
        """Something in this step has been done, with so many bytes."""
        answer = StatusResponse()
        if self._step is not None:
            now = _now()
            answer.statuses.add(
                id=what,
                vertex=self._step.digest,
                current=size,
                started=self._step.started,
                timestamp=now,
                completed=now,
            )
        return answer

    def note(self, text: str) -> StatusResponse:
        """A line for the user, in this step."""
        answer = StatusResponse()
        self._log(answer, text.encode())
        return answer

    def end(self, error: str = "") -> StatusResponse:
        """The step has ended."""
        answer = StatusResponse()
        if self._step is not None:
            if self._rest:
                self._log(answer, self._rest)
                self._rest = b""
            self._step.completed.CopyFrom(_now())
            self._step.error = error
            answer.vertexes.append(self._step)
            self._step = None
        return answer

    def output(self, data: bytes) -> StatusResponse:
        """What the builder has written."""
        answer = StatusResponse()
        for line in (self._rest + data).splitlines(keepends=True):
            self._rest = b""
            whole = line.endswith(b"\n")
            if self._within:
                self._log(answer, line)
            elif whole:
                self._line(answer, line)
            elif _may_be_builder_line(line):
                self._rest = line
                break
            else:
                self._log(answer, line)
            self._within = not whole
        return answer

    def _line(self, answer: StatusResponse, line: bytes) -> None:
        text = line.rstrip()
        if found := _STEP.fullmatch(text):
            instruction = found["text"].decode(errors="replace")
            number = found["stage"] or b""
            if found["step"] == b"1":
                named = _STAGE.fullmatch(instruction)
                unnamed = f"stage-{int(number) - 1}" if number else ""
                self._stages[number] = named["name"] if named else unnamed
            place = f"{self._stages.get(number, '')} {int(found['step'])}/{int(found['steps'])}".strip()
            answer.MergeFrom(self.begin(f"[{place}] {instruction}"))
        elif text.startswith(_CACHED):
            if self._step is not None:
                self._step.cached = True
        elif found := _COMMIT.fullmatch(text):
            if found["stage"] == found["stages"]:
                answer.MergeFrom(self.begin(_EXPORTING))
        elif not _HIDDEN.fullmatch(text):
            self._log(answer, line)

    def _log(self, answer: StatusResponse, data: bytes) -> None:
        if self._step is not None:
            answer.logs.append(VertexLog(vertex=self._step.digest, timestamp=_now(), stream=1, data=data))


def _may_be_builder_line(begun: bytes) -> bool:
    """Whether an incomplete line may be one of the builder's own."""
    return any(begun.startswith(word) or word.startswith(begun) for word in _TELLING)


def _now() -> Timestamp:
    now = Timestamp()
    now.GetCurrentTime()
    return now
