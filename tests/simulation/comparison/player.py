"""Plays the histories on stdin with the module that the argument names, and prints each outcome as a line of JSON.

This file also runs in the tree of an earlier release.
"""

import importlib
import json
import sys
from contextlib import redirect_stdout

from tests.simulation.seed_runs import prepare_process

if __name__ == "__main__":
    player = importlib.import_module(sys.argv[1])
    prepare_process()
    for history in sys.stdin.read().splitlines():
        try:
            with redirect_stdout(sys.stderr):
                outcome = player.outcome(history)
        except Exception as error:
            error.add_note(f"in the history '{history}'")
            raise
        if outcome is not None:
            outcome = {measure: value for measure, value in outcome.items() if value}
        print(json.dumps([history, outcome]), flush=True)
