"""Records the calls with which an event loop of a worker or a manager touches its node's disk.

Python imports this file from PYTHONPATH. Calls are appended to the file $DISK_CALLS.
"""

import asyncio
import os
import shutil  # noqa: F401 - it looks up the original functions of `os` when it is imported
import sys
import traceback
from contextlib import suppress
from pathlib import Path

_DISKS = ("/var/", "/etc/")
# Code and programs are not watched, even if this machine keeps them below /var.
_CODE = tuple(f"{folder}/" for folder in (Path(__file__).parents[4], sys.prefix, *os.get_exec_path()) if folder)
_PROCESSES = {"worker.__main__:main", "manager.__main__:main"}
_OUTPUT = os.environ.get("DISK_CALLS", "")
# The functions of `os` that raise no audit event.
_UNAUDITED = "stat lstat statvfs access read pread write pwrite writev fsync fdatasync posix_fallocate mkfifo mknod"


def _record(call, arguments):
    if not arguments or asyncio._get_running_loop() is None:
        return
    with suppress(OSError, TypeError):
        target = arguments[0]
        path = os.readlink(f"/proc/self/fd/{target}") if isinstance(target, int) else os.fsdecode(target)
        if not path.startswith(_DISKS) or path.startswith(_CODE):
            return
        frames = (
            (frame.f_globals.get("__name__", ""), frame.f_code) for frame, _ in traceback.walk_stack(sys._getframe())
        )
        callers = [f"{module[6:]}:{code.co_name}" for module, code in frames if module.startswith("flota.")]
        line = f"{call} {path} {' < '.join(callers[:5])}\n"
        if _PROCESSES.intersection(callers):
            with open(os.open(_OUTPUT, os.O_WRONLY | os.O_APPEND), "w") as output:
                output.write(line)


def _audit(event, arguments):
    if event == "open" or event.startswith("os."):
        _record(event, arguments)


def _recording(name):
    function = getattr(os, name)

    def call(*arguments, **options):
        _record(f"os.{name}", arguments)
        return function(*arguments, **options)

    return call


if _OUTPUT and "flota.node" in sys.orig_argv:
    sys.addaudithook(_audit)
    for _name in _UNAUDITED.split():
        setattr(os, _name, _recording(_name))
