"""Tracks the running containers from the output of witness.sh. Never queries flota, which is under test."""

import os
import shutil
import signal
from contextlib import suppress
from pathlib import Path

from tests.storm.record import Run, now


class Witness:
    """`folder` is /storm in every container. Call `poll` several times a second."""

    def __init__(self, folder, record):
        self._folder = folder
        self._runs = record.runs
        self._seen_alive = {}
        self._read = 0
        shutil.copy(Path(__file__).with_suffix(".sh"), folder)
        (folder / "alive").mkdir()
        (folder / "runs").touch()
        for path in (folder, folder / "alive", folder / "runs"):
            path.chmod(0o777)

    def poll(self):
        dead = []
        for run_id in self._seen_alive:
            moment = now()
            if self._is_alive(run_id):
                self._seen_alive[run_id] = moment
            else:
                dead.append(run_id)
        # Read the lines after checking the pipes, so that the last line of an exited program is included.
        self._read_lines()
        for run_id in dead:
            run, seen = self._runs[run_id], self._seen_alive.pop(run_id)
            if run.status is None:
                run.ended = max(seen, run.told or 0.0)

    def crash(self, run):
        """Kill the processes of one of the storm's containers."""
        run.crashed = True
        pipe = f"/storm/alive/{run.id}"
        for link in Path("/proc").glob("[0-9]*/fd/9"):
            with suppress(OSError):
                if str(link.readlink()) == pipe:
                    os.kill(int(link.parts[2]), signal.SIGKILL)

    def _is_alive(self, run_id):
        pipe = os.open(self._folder / "alive" / run_id, os.O_RDONLY | os.O_NONBLOCK)
        try:
            # pipe(7): without a writer a read returns end of file, with one it would block.
            os.read(pipe, 1)
        except BlockingIOError:
            return True
        finally:
            os.close(pipe)
        return False

    def _read_lines(self):
        with (self._folder / "runs").open("rb") as file:
            file.seek(self._read)
            *lines, _ = file.read().split(b"\n")
        for line in lines:
            self._read += len(line) + 1
            time, run_id, kind, *words = line.decode().split()
            if kind == "start":
                self._runs[run_id] = Run(run_id, *words, float(time))
                self._seen_alive[run_id] = float(time)
            elif kind == "told":
                self._runs[run_id].told = self._runs[run_id].told or float(time)
            else:
                self._runs[run_id].ended, self._runs[run_id].status = float(time), int(words[0])
