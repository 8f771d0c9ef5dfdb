"""A fake restic: repositories in memory, with the commands that flota runs."""

import asyncio
import json
import os
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path

from flota.integrations.restic.access import ResticError
from flota.integrations.restic.outcome import Outcome


@dataclass(frozen=True)
class Snapshot:
    id: str
    time: datetime
    host: str
    tags: list[str]
    files: dict[str, bytes]
    attributes: dict[str, bytes]
    # The event loop's time, which no clock step changes.
    made_at: float

    @property
    def rows(self):
        return self.files.get("rows", b"").decode().split()


class Restic:
    def __init__(self, world):
        self._world = world
        self.is_reachable = self._has_delays = True
        # Each volume's snapshots, oldest first. `kept` has those that still exist, and `made` has all.
        self.kept: dict[str, list[Snapshot]] = {}
        self.made: dict[str, list[Snapshot]] = {}

    @contextmanager
    def without_delays(self):
        """Commands in this block do not yield, so they all see one moment."""
        self._has_delays = False
        try:
            yield
        finally:
            self._has_delays = True

    async def run(self, command, environment, *, cwd=None, stdin=-1, stdout=-1, **_):
        if self._has_delays:
            await asyncio.sleep(self._world.rng.uniform(0.05, 0.8))
        if not self.is_reachable:
            raise ResticError("the target does not answer")
        if command[0] != "restic":
            return b""
        name = next(word for word in command if hasattr(self, f"_{word}"))
        volume = _option(command, "--repo").rpartition("/")[2]
        if volume not in self.kept and name not in ("init", "version"):
            raise ResticError("unable to open config file: no such file or directory", Outcome.MISSING)
        if name == "list":
            os.write(stdout, " ".join(self._list(volume, command)).encode())
            return b""
        output = json.dumps(getattr(self, f"_{name}")(volume, command, cwd or stdin)).encode()
        if stdout >= 0:
            os.write(stdout, output)
        return output

    def _version(self, *_):
        return "restic 0.16.0"

    def _init(self, volume, *_):
        self.kept[volume], self.made[volume] = [], []

    def _cat(self, volume, *_):
        return {"id": f"repository of {volume}"}

    def _unlock(self, *_):
        """There are no locks."""

    def _check(self, *_):
        """Nothing is damaged."""

    def _prune(self, *_):
        """Snapshots share no data."""

    def _list(self, volume, command):
        return [one.id for one in self.kept[volume] if "snapshots" in command]

    def _backup(self, volume, command, source):
        if "--stdin" in command:
            files, attributes = {"stdin": os.read(source, os.fstat(source).st_size)}, {}
        else:
            data = source / command[-1]
            files = {path.name: path.read_bytes() for path in data.iterdir()}
            attributes = {name: os.getxattr(data, name) for name in os.listxattr(data)}
        snapshot = Snapshot(
            id=f"{self._world.rng.getrandbits(64):016x}",
            time=datetime.fromtimestamp(self._world.clock.now(), UTC),
            host=_option(command, "--host"),
            tags=_option(command, "--tag").split(","),
            files=files,
            attributes=attributes,
            made_at=asyncio.get_running_loop().time(),
        )
        self.kept[volume].append(snapshot)
        self.made[volume].append(snapshot)
        return {"snapshot_id": snapshot.id}

    def _selected(self, volume, command):
        host = _option(command, "--host")
        lists = [set(value.split(",")) for option, value in pairwise(command) if option == "--tag"] or [set()]
        tagged = (one for one in self.kept[volume] if any(tags <= set(one.tags) for tags in lists))
        return [one for one in tagged if host in ("", one.host)]

    def _snapshots(self, volume, command, _):
        return [
            {"id": one.id, "time": one.time.isoformat(), "hostname": one.host, "tags": one.tags}
            for one in self._selected(volume, command)
        ]

    def _forget(self, volume, command, _):
        self.kept[volume] = [one for one in self.kept[volume] if one.id not in command]

    def _restore(self, volume, command, _):
        [snapshot] = (one for one in self.kept[volume] if one.id == command[-1])
        (data := Path(_option(command, "--target")) / "_data").mkdir()
        for name, content in snapshot.files.items():
            (data / name).write_bytes(content)
        for name, value in snapshot.attributes.items():
            os.setxattr(data, name, value)


def _option(command, name):
    return command[command.index(name) + 1] if name in command else ""
