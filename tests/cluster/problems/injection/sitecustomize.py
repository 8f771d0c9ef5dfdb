"""Prepares the Python processes of a lab's nodes for the table of problems. Python imports this file from PYTHONPATH.

It shortens long timeouts, and injects the faults that nodes sharing one kernel cannot have on their own.
A fault lasts while its file exists in $FLOTA_TEST_TABLE/HOSTNAME (`ProblemLab.fault`):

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
    "flota.worker.logs.shipping.problems": {"_DROPPED_TTL": 15.0},
    "flota.base.background": {"_RECOVERED_AFTER": 30.0},
    "flota.node.supervisor": {"_RECOVERED_AFTER": 30.0, "_HANG_LISTED": 30.0},
    "flota.node.cluster_sync": {"_MAX_RETRY": 10.0},
    "flota.overlay.dns.outages": {"_EXPIRY": 30.0},
    "flota.manager.controllers.features": {"WAY_BACK": 1.0},
    # The rows of a lab cause more messages, and longer ones, than a notifier's limits allow.
    "flota.manager.controllers.notifications.outbox": {"PERIOD": 4.0, "_MAX_LINES": 200},
    "flota.manager.alerts.decide": {"_MAX_CONSEQUENCE_LENGTH": 300},
}
if "FLOTA_TEST_APPRISE" not in os.environ:
    _SENDER = (sys.executable, "-I", "-S", str(Path(__file__).with_name("plain_sender.py")))
    SHORTENED["flota.manager.controllers.notifications.delivery"] = {"_SENDER": _SENDER}
# The longest grace period and delay of a code, in seconds.
_MAX_GRACE, _MAX_DELAY = 30.0, 15.0
_FAULTS = os.environ.get("FLOTA_TEST_TABLE", os.devnull)
_real_time, _real_fdatasync = time.time, os.fdatasync
_real_listdir = os.listdir


def fault_file(name):
    # Nodes are forked after this module is imported, and get their hostnames later.
    return f"{_FAULTS}/{os.uname().nodename}/{name}"


def has_fault(name):
    return os.access(fault_file(name), os.F_OK)


def shifted_time():
    # Libraries such as gRPC compare their deadlines with the kernel's clock.
    if sys._getframe(1).f_globals.get("__name__", "").startswith("flota.") and has_fault("clock"):
        try:
            return _real_time() + float(Path(fault_file("clock")).read_text() or 0)
        except FileNotFoundError:
            pass
    return _real_time()


def hanging_fdatasync(descriptor):
    while has_fault("disk-hangs"):
        time.sleep(0.1)
    if has_fault("disk-is-slow"):
        time.sleep(1.2)
    _real_fdatasync(descriptor)


def listdir_with_one_plugin(path="."):
    """Hide Apprise's other plugins, whose import takes most of the CPU time of a message."""
    return ["custom_json.py"] if str(path).endswith("apprise/plugins") else _real_listdir(path)


def injected_rule(view):
    if has_fault("rule-raises"):
        raise ZeroDivisionError("injected")
    return iter(())


def prepare_catalogue(catalogue):
    catalogue.SWARM_RULES.append(catalogue.SwarmRule(injected_rule, (), 0))
    for code in catalogue.ALL_CODES:
        vars(code).update(grace=min(code.grace, _MAX_GRACE), delay=min(code.delay, _MAX_DELAY))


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


if os.path.isdir(_FAULTS):
    if os.getppid() == 1 and has_fault("daemon-hangs"):
        os.unlink(fault_file("daemon-hangs"))
        signal.pause()
    time.time, os.fdatasync = shifted_time, hanging_fdatasync
    if "flota.manager.controllers.notifications.sender" in sys.orig_argv:
        os.listdir = listdir_with_one_plugin
    sys.meta_path.insert(0, Finder())
    runpy.run_path(str(Path(__file__).parents[2] / "quick_start/sitecustomize.py"))
    if "FLOTA_TEST_FAULTS" in os.environ:
        runpy.run_path(str(Path(__file__).parents[2] / "manager/injection/sitecustomize.py"))
