"""Injects exceptions into the leader loops of a lab's managers (injection/sitecustomize.py)."""

import os
from pathlib import Path
from unittest.mock import patch

from tests.cluster.labs import lab_up
from tests.cluster.waiting import wait_until


class LoopFaults:
    def __init__(self, folder):
        self._folder = folder

    def loops(self, node):
        """The names of the loops that have run on the node since their last fault."""
        return sorted(file.stem for file in (self._folder / node).glob("*.runs"))

    def begin(self, node, *loops):
        """Make the loops raise after every start. Returns when each has raised once."""
        for loop in loops:
            (self._folder / node / f"{loop}.fail").touch()
        for loop in loops:
            wait_until((self._folder / node / f"{loop}.raised").exists, f"the loop {loop} raises")

    def end(self, node, loop):
        for state in ("runs", "fail", "raised"):
            (self._folder / node / f"{loop}.{state}").unlink(missing_ok=True)


def lab_with_faults(managers, workers, folder):
    """A lab whose managers obey `LoopFaults(folder)`."""
    variables = {"FLOTA_TEST_FAULTS": str(folder), "PYTHONPATH": str(Path(__file__).with_name("injection"))}
    with patch.dict(os.environ, variables):
        return lab_up(managers, workers)
