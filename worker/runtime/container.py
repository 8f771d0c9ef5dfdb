"""Data classes that task controllers and the runtime exchange: a container's configuration, state and exit."""

import re
import signal
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from pathlib import Path

from flota.overlay import Sandbox
from flota.specs.messages.diagnostics import Wording
from flota.specs.messages.error_reasons import Reason
from flota.specs.messages.status_phrases import NON_ZERO_EXIT, OOM_AT_LIMIT, OOM_ON_NODE
from flota.v1.containers_pb2 import HostOptions
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import KeptPath
from flota.worker.images.config import ImageConfig
from flota.worker.logs.shipping.log_config import Order


class ContainerError(Exception):
    """A container could not be created, started or reached. The message is for users."""


class NotStarted(ContainerError):
    """The node could not start a command in a container, through no fault of the command or the container."""


class BadContainer(ContainerError):
    """The spec or the image is invalid for this container, so a retry will not help."""


class BadProgram(BadContainer):
    """The container's program cannot be executed. `problem` says why, without the program's name."""

    def __init__(self, message: Wording, problem: str, *, is_missing: bool = False, is_certain: bool = True) -> None:
        super().__init__(message)
        # False if only a start can tell.
        self.is_certain = is_certain
        self.problem = problem
        # The exit status that a shell would give.
        self.code = 127 if is_missing else 126
        self.reason = Reason.PROGRAM_NOT_FOUND if is_missing else Reason.PROGRAM_NOT_EXECUTABLE

    @property
    def without_name(self) -> str:
        """The error of a one-off task. Viewers can read it, and the name may be a whole quoted command line."""
        return f"the program {self.problem}"


class WrongStorage(BadContainer):
    """A volume's device or directory is not the same storage as before. The task waits until the original is back."""


@dataclass(frozen=True)
class PlacedFile:
    """A secret or config: an in-memory file that is mounted read-only at `path` in the container."""

    path: str
    data: bytes
    uid: int
    gid: int
    mode: int


@dataclass(frozen=True)
class Log:
    """How a container's output is logged."""

    # Bytes of a file before it is rotated; 0 = no limit.
    size: int = 0
    # Also log to journald; the file is still written, for `service logs`.
    journal: bool = False
    # Whether a file is written.
    kept: bool = True
    # The maximum number of files, and whether rotated files are compressed.
    files: int = 1
    compress: bool = False


@dataclass(frozen=True)
class ImageVolumes:
    """What becomes of the VOLUMEs in an image. A container's creation fills it (kept_files/choice.py)."""

    kept: dict[str, KeptPath] = field(default_factory=dict)
    # The paths that are a part of the mount above them.
    merged: set[str] = field(default_factory=set)
    # The paths whose volume has a list in the older form, or gets one before the start (kept_files/older_lists.py).
    listed: set[str] = field(default_factory=set)


@dataclass(frozen=True)
class Container:
    """Everything that is needed to create a container."""

    # The task with templates expanded. Its environment may contain secrets, so write it only to the run directory.
    task: Task = field(repr=False)
    image: ImageConfig
    # Names of directories in the layer store, lowest first.
    layers: tuple[str, ...]
    sandbox: Sandbox
    hostname: str
    files: tuple[PlacedFile, ...] = ()
    log: Log = Log()
    # The log shipping configuration, if the log is also sent to a collector.
    order: Order | None = None
    # Whether this is a restart that reuses the files of the previous run (see `keep_files` of `Runtime.remove`).
    again: bool = False
    # Images mounted in the container: name → layers.
    mounted: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    # Whether stdin stays open when an attached client disconnects.
    keeps_input: bool = False
    options: HostOptions | None = None
    # Directories that anonymous volumes use instead of new ones, by the index of their mount.
    volume_data: Mapping[int, Path] = field(default_factory=dict)
    # The ID of the container whose anonymous volumes and shipped files this one uses; empty for its own.
    volumes_from: str = ""
    image_id: str = ""
    # It is shared with the container's `pre_start` steps.
    image_volumes: ImageVolumes = field(default_factory=ImageVolumes)

    @property
    def id(self) -> str:
        """The container's id is its task's id."""
        return self.task.id


@dataclass(frozen=True)
class Exit:
    """How a container exited. `code` is 128 + the signal number if it was killed, and None if unknown."""

    code: int | None
    oom_killed: bool = False
    # Details of an OOM kill: whether the node's memory ran out (not the container's limit), and the largest consumer.
    node_was_full: bool = False
    largest_user: str = field(default="", compare=False)
    # Whether the container ended because the machine went down.
    by_reboot: bool = False
    # The exit time (Unix seconds; 0 = unknown). A stalled or stopped worker may notice the exit much later.
    at: float = field(default=0.0, compare=False)
    # Why the program could not be executed; empty if it ran, or if the cause is unknown.
    start_failure: str = ""

    def describe(self) -> str:
        """Describe the exit for users; empty for exit code 0."""
        if self.code is None and self.by_reboot:
            return "the machine went down, and the container with it"
        if self.code is None:
            return "the container's monitor was lost, and with it the exit code"
        if self.oom_killed and self.code:
            cause = OOM_ON_NODE if self.node_was_full else OOM_AT_LIMIT
            user = f" ({self.largest_user})" if self.largest_user else ""
            return f"{NON_ZERO_EXIT} ({self.code}): {cause}{user}"
        if self.code == 0:
            return ""
        if self.start_failure:
            return f"{NON_ZERO_EXIT} ({self.code}): {self.start_failure}"
        if self.code > 128:
            try:
                return f"{NON_ZERO_EXIT} ({self.code}): {signal.Signals(self.code - 128).name}"
            except ValueError:
                pass
        return f"{NON_ZERO_EXIT} ({self.code})"


@dataclass(frozen=True)
class Running:
    """A container that has been started. `pid` is the host PID of its main process."""

    pid: int
    container_id: str


class Phase(Enum):
    """The phase of a container."""

    CREATED = auto()
    RUNNING = auto()
    ENDED = auto()


@dataclass(frozen=True)
class ContainerState:
    """A container that was found after a worker restart. If it has exited, `pid` is 0 and `exit` is set."""

    phase: Phase
    pid: int = 0
    exit: Exit | None = None


def signal_number(name: str) -> int:
    """Parse "TERM", "SIGTERM" or "15". An empty name gives SIGTERM. Raises ValueError."""
    if not name:
        return signal.SIGTERM
    if name.isdigit():
        if 0 < int(name) < signal.NSIG:
            return int(name)
    else:
        upper = name.upper()
        upper = upper if upper.startswith("SIG") else f"SIG{upper}"
        if realtime := re.fullmatch(r"(SIGRTMIN|SIGRTMAX)([+-][0-9]{1,2})", upper):
            number = signal.Signals[realtime[1]] + int(realtime[2])
            if signal.SIGRTMIN <= number <= signal.SIGRTMAX:
                return number
        if upper in signal.Signals.__members__:
            return int(signal.Signals[upper])
    raise ValueError(f"unknown signal {name!r}")
