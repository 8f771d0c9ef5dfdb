"""The lab in which an example runs: three managers for its members, a worker for the client, and spare workers."""

import hashlib
import os
import time
from collections.abc import Callable
from pathlib import Path

from bench.notes import note
from bench.replication import base_image
from bench.replication.guide import ROOT, Guide
from flota.lab import Lab, LabError, LabNode

MANAGERS = ("m1", "m2", "m3")
CLIENT_NODE = "w1"
# In seconds, for each command and each wait.
TIMEOUT = 300
_BUILD_TIMEOUT = 1200


def wait_until(condition: Callable[[], bool], otherwise: str) -> None:
    """Poll a condition, whose commands may fail during an election. Raises TimeoutError."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        failure = ""
        try:
            if condition():
                return
        except LabError as error:
            failure = f": {error}"
        if time.monotonic() > deadline:
            raise TimeoutError(f"{otherwise} after {TIMEOUT} s{failure}")
        time.sleep(1)


class Swarm:
    """Runs commands on a manager. `folder` is shared with the nodes. Failed commands raise LabError."""

    def __init__(self, lab: Lab, folder: Path) -> None:
        self.lab = lab
        self.folder = folder
        self.guide = Guide()
        self._spares = [node for node in lab.nodes if node not in (*MANAGERS, CLIENT_NODE)]
        self.flota("node", "update", "--reserved-for", "client", CLIENT_NODE)
        for node in self._spares:
            self.flota("node", "update", "--availability", "drain", node)

    def manager(self) -> LabNode:
        """Return the first manager that is powered on."""
        return next(self.lab.nodes[node] for node in MANAGERS if self.lab.nodes[node].running)

    def flota(self, *arguments: str, check: bool = True, input: str | None = None) -> str:
        """Run `flota` in the repository's root, and return its output."""
        command = ["env", "--chdir", str(ROOT), "flota", *arguments]
        timeout = _BUILD_TIMEOUT if "--build" in arguments else TIMEOUT
        return self.manager().exec(command, check=check, input=input, timeout=timeout).stdout

    def follow(
        self, command: str, names: dict[str, str] | None = None, *, check: bool = True, input: str | None = None
    ) -> str:
        """Run a command of the guide, with other `names` in place of its samples, and return its output."""
        arguments = self.guide.arguments(command, names or {})
        note(f"flota {' '.join(arguments)}")
        return self.flota(*arguments, check=check, input=input)

    def deploy(self, command: str, example: Path, image: str) -> None:
        """Run the guide's `stack deploy --build`. The directory $EXAMPLE_IMAGES, if set, keeps the built image."""
        saved = _saved_image(example)
        if saved and saved.exists():
            self.flota("image", "load", "-i", str(saved))
            self.flota(*(argument for argument in self.guide.arguments(command, {}) if argument != "--build"))
            return
        self.flota("image", "load", "-i", str(base_image.archive(example / "Dockerfile")))
        self.follow(command)
        if saved:
            self.flota("image", "save", "-o", str(saved), image)

    def add_node(self) -> str:
        """Let a spare worker take tasks, as if it had just joined, and return its name."""
        node = self._spares.pop(0)
        self.flota("node", "update", "--availability", "active", node)
        return node

    def nodes_of(self, service: str) -> dict[str, str]:
        """Return the node of each slot that has one, by names such as `postgres_pg.1`."""
        tasks = self.flota("service", "ps", "-f", "desired-state=running", "--format", "{{.Name}} {{.Node}}", service)
        return {task[0]: task[1] for task in map(str.split, tasks.splitlines()) if len(task) == 2}


def _saved_image(example: Path) -> Path | None:
    folder = os.environ.get("EXAMPLE_IMAGES")
    if not folder:
        return None
    sources = b"".join(file.read_bytes() for file in [example / "Dockerfile", *sorted(example.glob("bin/*"))])
    return Path(folder).absolute() / f"{example.name}-{hashlib.sha256(sources).hexdigest()[:12]}.img"
