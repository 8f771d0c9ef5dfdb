"""Makes managers hang on demand, and shortens their hang timer. Python imports this file from PYTHONPATH."""

import re
import socket
import sys
import time
from importlib.machinery import PathFinder

HANG_SECONDS = 3.0
# Longer than the timer, with its interval.
LONGER = 6.0


def compute():
    until = time.process_time() + LONGER
    while time.process_time() < until:
        pass


def prepare_services(module):
    """A service's name says what its creation does to the leader's loop."""
    check = module.check_service

    def check_with_fault(spec):
        if spec.annotations.name == "hangs":
            re.fullmatch("(a+)+", "a" * 100 + ".")
        if spec.annotations.name == "waits":
            time.sleep(LONGER)
        check(spec)

    module.check_service = check_with_fault


def prepare_process(module):
    """The first manager computes at its start, as it would for a large store."""
    serve = module.Manager.serve

    async def serve_slowly(manager, *arguments):
        if socket.gethostname() == "m1" and manager.config.HasField("init"):
            compute()
        await serve(manager, *arguments)

    module.Manager.serve = serve_slowly


PREPARE = {
    "flota.manager.clocks.hang_timer": lambda module: vars(module).update(HANG_SECONDS=HANG_SECONDS),
    "flota.manager.operations.admission.service_rules": prepare_services,
    "flota.manager.process": prepare_process,
}


class Finder:
    def find_spec(self, name, path, target=None):
        if name not in PREPARE:
            return None
        spec = PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module

        def exec_module(module):
            execute(module)
            PREPARE[name](module)

        spec.loader.exec_module = exec_module
        return spec


sys.meta_path.insert(0, Finder())
