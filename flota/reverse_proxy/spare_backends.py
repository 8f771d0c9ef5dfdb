"""Spare backends, which let HAProxy add a route without a new process.

HAProxy cannot add a backend at run time, and a new process reads all routes and certificates again. Each process is
therefore started with some unused backends. A new route without options gets the next one, and keeps that name for as
long as it exists.

A name is never reused: a replaced process would send the former route's requests to the tasks of the new one.
"""

import json
import secrets
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from flota.base.files import small_files
from flota.reverse_proxy.model import State, Target

# A new process is needed after this many new routes.
BATCH = 64


class Spares:
    """Assigns spare backends to routes. `file` stores the assignments for the next worker."""

    def __init__(self, file: Path) -> None:
        self._file = file
        # A spare's name consists of a random series id and a counter. If the file is lost, a new series id keeps the
        # names unique.
        self._series, self._given = secrets.token_hex(4), 0
        # Maps a route's regular backend name to its spare's name.
        self._names: dict[str, str] = {}
        with suppress(OSError, ValueError, KeyError):
            stored = json.loads(file.read_bytes())
            self._series, self._given, self._names = stored["series"], stored["given"], stored["names"]
        # The last state's targets by regular backend name, each before and after its spare was assigned.
        self._targets: dict[str, tuple[Target, Target]] = {}

    def assign(self, state: State) -> State:
        """Return the state with a spare backend assigned to each new route without options.

        The first call assigns no new spares, because HAProxy is started with backends for those routes.
        """
        before, self._targets = self._targets, {}
        names, targets = {}, []
        for target in state.targets:
            own = target.backend
            if own in self._names:
                names[own] = self._names[own]
            elif before and own not in before and target.is_simple:
                names[own] = self._name(self._given)
                self._given += 1
            if own in before and before[own][0] is target:
                self._targets[own] = before[own]
            else:
                self._targets[own] = target, replace(target, spare=names[own]) if own in names else target
            targets.append(self._targets[own][1])
        self._names = names
        free = map(self._name, range(self._given, (self._given // BATCH + 1) * BATCH))
        return replace(state, targets=tuple(targets), spares=tuple(free))

    def save(self) -> None:
        """Save the assignments. Call this before HAProxy uses a newly assigned spare."""
        text = json.dumps({"series": self._series, "given": self._given, "names": self._names})
        # Remove the file first. A missing file only makes the next worker start a new process, but a stale file would
        # make the worker reuse a name.
        with suppress(OSError):
            self._file.unlink(missing_ok=True)
            self._file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            small_files.replace(self._file, text.encode())

    def _name(self, number: int) -> str:
        return f"route-{self._series}-{number}"
