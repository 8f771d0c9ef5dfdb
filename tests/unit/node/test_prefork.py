"""The modules that the daemon imports before it forks the worker and the manager, each checked in a new process."""

import json
import subprocess
import sys

import pytest

IMPORTS = """
import importlib, json, sys
import flota.node.__main__
from flota.node.prefork import load

load()
before = set(sys.modules)
importlib.import_module(sys.argv[1] + ".__main__")
print(json.dumps([sorted(before), sorted(set(sys.modules) - before)]))
"""


def imports(program: str) -> tuple[set[str], set[str]]:
    """Return the modules loaded before the fork, and the modules that `program` imports afterwards."""
    done = subprocess.run([sys.executable, "-c", IMPORTS, program], capture_output=True, text=True, check=True)
    before, added = json.loads(done.stdout)
    return set(before), set(added)


@pytest.mark.slow
def test_shared_libraries_are_imported_before_the_fork_and_program_modules_after() -> None:
    before, workers = imports("flota.worker")
    _, managers = imports("flota.manager")
    assert {name for name in workers & managers if not name.startswith("flota.")} == set()
    assert {name for name in before if name.startswith(("flota.worker", "flota.overlay"))} == set()
    assert {"flota.worker.process", "flota.overlay.network"} <= workers
    assert "flota.manager.process" in managers
    # difflib is needed only to report an error in a spec.
    assert "difflib" not in before | workers | managers
