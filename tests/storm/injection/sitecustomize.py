"""Prepares the Python processes of a storm's nodes. Python imports this file from PYTHONPATH (tests/storm/machines.py).

$FLOTA_STORM_NODES is a folder with:

- `clocks/HOSTNAME`, a symbolic link to the seconds by which that node's wall clock is ahead. Monotonic clocks are not
  affected, as when NTP steps a clock.
- `sync-time`, a symbolic link to the seconds by which every fsync and fdatasync is delayed.
- `bugs.json`, the seeded bugs: for each module, the pieces of its source that are replaced when it is imported.
"""

import ctypes
import datetime
import gc
import json
import os
import sys
import time
import types
from contextlib import suppress
from importlib.machinery import PathFinder, SourceFileLoader

_VARIABLE = "FLOTA_STORM_NODES"
_real = types.SimpleNamespace(**vars(time))


def _time_ns():
    try:
        return _real.time_ns() + int(os.readlink(f"{os.environ[_VARIABLE]}/clocks/{os.uname().nodename}")) * 10**9
    except (OSError, KeyError):
        return _real.time_ns()


def _time():
    # gRPC compares its deadlines with the kernel's clock.
    if core := sys.modules.get("grpc._cython.cygrpc"):
        core.time = _real
    is_grpc = sys._getframe(1).f_globals.get("__name__", "").startswith("grpc")
    return _real.time() if is_grpc else _time_ns() / 1e9


def _replace_wall_clock():
    time.time, time.time_ns = _time, _time_ns
    time.clock_gettime = lambda clock: _time_ns() / 1e9 if clock == time.CLOCK_REALTIME else _real.clock_gettime(clock)
    # A built-in type accepts a new method only through its dictionary.
    methods = gc.get_referents(datetime.datetime.__dict__)[0]
    methods["now"] = classmethod(lambda kind, tz=None: kind.fromtimestamp(_time_ns() / 1e9, tz))
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(datetime.datetime))


def _delayed(sync):
    def delayed(descriptor):
        with suppress(OSError, KeyError):
            time.sleep(float(os.readlink(f"{os.environ[_VARIABLE]}/sync-time")))
        sync(descriptor)

    return delayed


class _Loader(SourceFileLoader):
    def get_code(self, name):
        """Bypasses the bytecode cache, which must never get a seeded bug."""
        source = self.get_source(name)
        for old, new in _bugs[name]:
            source = source.replace(old, new)
        return compile(source, self.path, "exec", dont_inherit=True)


class _Finder:
    def find_spec(self, name, path, target=None):
        if name not in _bugs or (spec := PathFinder.find_spec(name, path)) is None:
            return None
        spec.loader = _Loader(name, spec.origin)
        return spec


if os.path.isdir(os.environ.get(_VARIABLE, "")):
    _replace_wall_clock()
    os.fsync, os.fdatasync = _delayed(os.fsync), _delayed(os.fdatasync)
    with open(f"{os.environ[_VARIABLE]}/bugs.json") as _file:
        if _bugs := json.load(_file):
            sys.meta_path.insert(0, _Finder())
