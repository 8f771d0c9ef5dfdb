"""The entry point of `flota`. It answers the most common shell completions before importing anything else."""

import gc
import os
import time

from flota.cli.arguments.variables import COMPLETE_VARIABLE


def main() -> int:
    began_at = time.monotonic()
    if instruction := os.environ.get(COMPLETE_VARIABLE):
        from flota.cli.quick_completion import complete

        if complete(instruction):
            return 0
    from flota.cli.main import main as run

    status = run(began_at=began_at)
    # Skip Python's final garbage collection, which would take a seventh of a short command's run time.
    gc.freeze()
    return status
