"""Prepares the Python processes of a lab's nodes for the table of problems. Python imports this file from PYTHONPATH.

It shortens timeouts of several minutes, and injects the faults that nodes sharing one kernel cannot have on their own.
A fault lasts while its file exists in $FLOTA_TEST_TABLE/HOSTNAME (`Scene.fault`):

- `clock` contains the seconds by which the node's wall clock is ahead.
- `daemon-hangs` blocks the next start of the daemon, and ends with it.
- `disk-hangs` blocks the writes of the Raft log.
- `disk-is-slow` delays each write of the Raft log.
- `rule-raises` makes a problem rule raise an exception.
"""

import os
import runpy
import signal
import sys
import time
from importlib.machinery import PathFinder
from pathlib import Path

# Timeouts in seconds and limits, by module and constant.
SHORTENED = {
    "flota.worker.building.calls": {"STALL_TIMEOUT": 15.0},
    "flota.manager.problems.rules.stalls": {"STALL_TIMEOUT": 30.0},
    "flota.manager.problems.rules.past_outages": {"LISTED_FOR": 30.0, "LONG_WITHOUT_LEADER": 10.0},
    "flota.manager.controllers.features": {"WAY_BACK": 1.0},
    # The rows of a lab cause more messages, and longer ones, than a notifier's limits allow.
    # Each message starts a process, so a shorter period would starve the rows that run restic.
    "flota.manager.controllers.notifications.outbox": {"PERIOD": 8.0, "_MAX_LINES": 200},
    "flota.manager.controllers.notifications.decide": {"_MAX_CONSEQUENCE_LENGTH": 300},
}
# A code's grace period or delay is shortened if it is longer than _MAX_WAIT.
_MAX_WAIT, _SHORTENED_WAIT = 60.0, 30.0
_FAULTS = Path(os.environ.get("FLOTA_TEST_TABLE", os.devnull), os.uname().nodename)
_real_time, _real_fdatasync = time.time, os.fdatasync
_real_listdir = os.listdir


def shifted_time():
    # Libraries such as gRPC compare their deadlines with the kernel's clock.
    if sys._getframe(1).f_globals.get("__name__", "").startswith("flota."):
        try:
            return _real_time() + float((_FAULTS / "clock").read_text() or 0)
        except FileNotFoundError:
            pass
    return _real_time()


def hanging_fdatasync(descriptor):
    while (_FAULTS / "disk-hangs").exists():
        time.sleep(0.1)
    if (_FAULTS / "disk-is-slow").exists():
        time.sleep(1.2)
    _real_fdatasync(descriptor)


def listdir_with_one_plugin(path="."):
    """Hide Apprise's other plugins, whose import takes most of the CPU time of a message."""
    return ["custom_json.py"] if str(path).endswith("apprise/plugins") else _real_listdir(path)


def injected_rule(view):
    if (_FAULTS / "rule-raises").exists():
        raise ZeroDivisionError("injected")
    return iter(())


def prepare_catalogue(catalogue):
    catalogue.SWARM_RULES.append(catalogue.SwarmRule(injected_rule, (), 0))
    for code in catalogue.ALL_CODES:
        vars(code).update({wait: _SHORTENED_WAIT for wait in ("grace", "delay") if getattr(code, wait) > _MAX_WAIT})


class Finder:
    def find_spec(self, name, path, target=None):
        is_catalogue = name == "flota.manager.problems.catalogue"
        if not (is_catalogue or name in SHORTENED) or (spec := PathFinder.find_spec(name, path)) is None:
            return None
        execute = spec.loader.exec_module

        def exec_module(module):
            execute(module)
            vars(module).update(SHORTENED.get(name, {}))
            if is_catalogue:
                prepare_catalogue(module)

        spec.loader.exec_module = exec_module
        return spec


# Processes outside the lab inherit the variables too, and some of them outlive the test.
if _FAULTS.is_dir():
    if os.getppid() == 1 and (_FAULTS / "daemon-hangs").exists():
        (_FAULTS / "daemon-hangs").unlink()
        signal.pause()
    time.time, os.fdatasync = shifted_time, hanging_fdatasync
    if "flota.manager.controllers.notifications.sender" in sys.orig_argv:
        os.listdir = listdir_with_one_plugin
    sys.meta_path.insert(0, Finder())
    if "FLOTA_TEST_FAULTS" in os.environ:
        runpy.run_path(str(Path(__file__).parents[2] / "manager/injection/sitecustomize.py"))
