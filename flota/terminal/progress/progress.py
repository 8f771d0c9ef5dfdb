"""Shows the progress of services until they have converged.

On a terminal, one line per task is redrawn in place. Otherwise only new lines are printed. Ctrl-C stops waiting but
does not cancel the change.
"""

import asyncio
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import compress, count
from operator import attrgetter
lazy import shutil

from flota.client.errors import NotConverged
from flota.client.session import Session
from flota.client.waiting import REDRAW_SECONDS, Display, Waiter
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.wording import brief, readable
from flota.specs.rollout.port_hints import port_commands
from flota.specs.services.convergence import Progress, TaskLine
from flota.terminal.interrupts import continue_in_background
from flota.terminal.output.repeats import echo_new, remember_remark, without_remarks
from flota.terminal.output.screen import echo, order, screen_lines
from flota.v1.objects_pb2 import Service, Task

_MAX_BARS = 20
_BAR = 30
# A display looks at all lines after each change of a task, so it skips those without a note outside the interpreter.
_NOTE = attrgetter("note")


class PlainDisplay(Display):
    """Prints each progress line once. Used for files, pipes and logs."""

    def __init__(self, several: bool) -> None:
        self._several = several
        self._last: dict[str, str] = {}
        self._notes: set[str] = set()
        self._causes: set[tuple[str, str]] = set()

    def show(self, name: str, progress: Progress, seconds_left: float | None) -> None:
        prefix = f"{name}: " if self._several else ""
        progress = _without_repeats(progress)
        if progress.message and not self._repeats_cause(name, progress):
            self.note(prefix + progress.message)
        if progress.hint:
            self.note(prefix + _hint_line(progress))
            remember_remark(progress.hint)
        for line in _noted(progress):
            if (name, line.cause) not in self._causes:
                self._causes.add((name, line.cause))
                self.note(f"{prefix}{line.place}/{progress.wanted}: {line.state}: {line.note}")
        self._once(
            name, "progress", f"{prefix}overall progress: {progress.done} out of {progress.wanted} {progress.word}"
        )
        if seconds_left is None:
            self._last.pop(f"{name} verify", None)
        elif seconds_left > 0:
            if f"{name} verify" not in self._last:
                self._once(name, "verify", prefix + waiting_line(seconds_left))
        else:
            self._once(name, "verify", f"{prefix}verify: Service {name} converged")

    def note(self, text: str) -> None:
        if text not in self._notes:
            self._notes.add(text)
            echo_new(text)

    def _repeats_cause(self, name: str, progress: Progress) -> bool:
        """Whether the message only names a task and a cause that was printed."""
        return progress.is_stalled and (name, readable(progress.message).partition(": ")[2]) in self._causes

    def _once(self, name: str, what: str, text: str) -> None:
        if self._last.get(f"{name} {what}") != text:
            self._last[f"{name} {what}"] = text
            echo(text)


class LiveDisplay(Display):
    """A block of lines at the cursor, redrawn at most ten times a second."""

    def __init__(self, several: bool) -> None:
        self._several = several
        self._blocks: dict[str, list[str]] = {}
        self._notes: list[str] = []
        # By service: its line of advice, and the remark that this line shows. They stay on the screen after a failure.
        self._hints: dict[str, tuple[str, str]] = {}
        self._drawn = 0
        self._drawn_at = 0.0
        self.due = False

    def show(self, name: str, progress: Progress, seconds_left: float | None) -> None:
        self._blocks[name] = self._lines(name, _without_repeats(progress), seconds_left)
        if progress.hint:
            self._hints[name] = f"{name}: " * self._several + _hint_line(progress), progress.hint
        elif progress.converged:
            self._hints.pop(name, None)
        self.due = True
        if time.monotonic() - self._drawn_at >= REDRAW_SECONDS:
            self._draw()

    def note(self, text: str) -> None:
        if text not in self._notes:
            self._notes.append(text)
            self.due = True

    def drop_details(self) -> None:
        self._blocks = {name: lines[:1] for name, lines in self._blocks.items()}
        self._notes, self.due = [], True
        for _, remark in self._hints.values():
            remember_remark(remark)

    def close(self) -> None:
        if self.due:
            self._draw()

    def _lines(self, name: str, progress: Progress, left: float | None) -> list[str]:
        prefix = f"{name}: " if self._several else ""
        lines = [prefix + overall_line(progress)]
        if progress.message:
            lines.append(f"{prefix}{progress.message}")
        if not self._several and len(progress.lines) <= _MAX_BARS:
            lines += [bar(line, progress.wanted) for line in progress.lines]
        else:
            lines += [f"{prefix}{line.place}: {line.note}" for line in _noted(progress)][:3]
        if left is not None:
            lines.append(prefix + (waiting_line(left) if left > 0 else f"verify: Service {name} converged"))
        return lines

    def _draw(self) -> None:
        width, height = shutil.get_terminal_size()
        lines = [line for block in self._blocks.values() for line in block] + self._notes
        lines += [line for line, _ in self._hints.values()]
        # The terminal must not wrap a line itself: the next redraw counts the lines.
        lines = [row[: width - 1] for line in lines for row in screen_lines(brief(line), width - 1)][-(height - 1) :]
        back = f"\x1b[{self._drawn}A" if self._drawn else ""
        order(back + "".join(f"\r\x1b[2K{line}\n" for line in lines) + "\x1b[J")
        sys.stdout.flush()
        self._drawn, self._drawn_at, self.due = len(lines), time.monotonic(), False


def _without_repeats(progress: Progress) -> Progress:
    """Drop the notes whose cause is in the message, in another task's note, or in the error that ends the wait.

    The message loses its hint, which gets a line of its own.
    """
    summary, causes, lines = readable(progress.failure or progress.message), set(), list(progress.lines)
    for index in compress(count(), map(_NOTE, progress.lines)):
        if (cause := lines[index].cause) in causes or cause in summary:
            lines[index] = replace(lines[index], note="")
        causes.add(cause)
    return replace(progress, lines=tuple(lines), message=progress.message.replace(progress.hint, ""))


def _noted(progress: Progress) -> Iterator[TaskLine]:
    return filter(_NOTE, progress.lines)


def _hint_line(progress: Progress) -> str:
    return f"hint: {progress.hint.strip().removeprefix('(').removesuffix(')')}"


def new_display(several: bool) -> Display:
    """Return the display that suits standard output. With `several` services, each line names its service."""
    return LiveDisplay(several) if sys.stdout.isatty() else PlainDisplay(several)


def bar(line: TaskLine, wanted: int) -> str:
    """The progress line of one task: state, node and error."""
    filled = line.tenths * _BAR // 10
    drawn = "=" * filled + (">" if filled < _BAR else "=") + " " * (_BAR - filled)
    place = f"{line.place}/{wanted}" if line.place.isdigit() else line.place
    return f"{place}: {line.state:<10} [{drawn}] {line.node} {line.note}".rstrip()


def overall_line(progress: Progress) -> str:
    """The line with the number of ready tasks and the total."""
    return f"overall progress: {progress.done} out of {progress.wanted} {progress.word}"


def waiting_line(seconds: float) -> str:
    """Docker's message for the period in which tasks are monitored for stability."""
    return f"verify: Waiting {max(1, round(seconds))} seconds to verify that tasks are stable..."


async def wait_for(
    session: Session,
    services: Sequence[Service],
    quiet: bool = False,
    history: Sequence[Task] = (),
    hint: str = "",
    rollback_wanted: bool = False,
    stall_timeout: float | None = None,
) -> None:
    """Wait until `services` are stable, with a progress display unless `quiet`. Ctrl-C does not cancel the change.

    Raises NotConverged with the reason. `hint` is the command that shows further progress.
    """
    if not services:
        return
    display = None if quiet else new_display(several=len(services) > 1)
    waiter = Waiter(session, services, display, rollback_wanted, stall_timeout=stall_timeout)
    waiter.history(history)
    try:
        await waiter.run()
    except asyncio.CancelledError:
        continue_in_background(hint or f"flota service ps {shell_words(services[0].spec.annotations.name)}")
        raise
    except NotConverged as failure:
        # A hint that no progress line has shown is the one way on, so only the way back follows it.
        unshown = without_remarks(str(failure.diagnostic), err=True)
        if any(command in unshown for command in port_commands(failure.diagnostic)):
            raise NotConverged([failure.diagnostic, *failure.details[-1:]], log=failure.log) from None
        raise
