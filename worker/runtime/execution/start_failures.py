"""Explains the exit of a container whose program could not be executed.

The runtime or the init process then exits with 1, as any program might. The cause that entrypoint.py suspects is kept
in the annotations of config.json, and is reported if the container's log confirms a failed execve(2). A container
without a log, such as a one-off task, is judged by its exit code alone.
"""

import json
import os
import re
from dataclasses import replace
from pathlib import Path

from flota.base.files import path_checks
from flota.worker.runtime.container import BadProgram, Container, Exit
from flota.worker.runtime.filesystem.rootfs import ContainerPaths

_CAUSE, _CODE = "flota.start-failure.cause", "flota.start-failure.code"
# The messages of crun, runc and catatonit, and the exit codes that go with them.
_EXEC_FAILED = re.compile(rb"exec container process|exec \S+: |failed to exec pid1")
_EXIT_CODES = (1, 126, 127, 255)
_TAIL_BYTES = 2048


def annotations(container: Container, suspected: BadProgram) -> dict[str, str]:
    """Return the annotations that `explain` reads."""
    cause = suspected.without_name if container.task.HasField("one_off") else str(suspected)
    return {_CAUSE: cause, _CODE: str(suspected.code)}


def explain(ended: Exit, paths: ContainerPaths) -> Exit:
    """Add the cause and a shell's exit code if the program has not started."""
    if ended.code not in _EXIT_CODES:
        return ended
    try:
        known = json.loads(paths.config.read_bytes()).get("annotations", {})
        if _CAUSE not in known or not _is_confirmed(paths.log):
            return ended
    except OSError, ValueError:
        return ended
    return replace(ended, code=int(known[_CODE]), start_failure=known[_CAUSE])


def _is_confirmed(log: Path) -> bool:
    if not path_checks.exists(log):
        return True
    with log.open("rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - _TAIL_BYTES))
        return _EXEC_FAILED.search(file.read()) is not None
