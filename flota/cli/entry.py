"""The `flota` program. It answers the commonest completions before anything else is loaded."""

import gc
import os

from flota.cli.arguments.variables import COMPLETE_VARIABLE


def main() -> int:
    if instruction := os.environ.get(COMPLETE_VARIABLE):
        from flota.cli.quick_completion import complete

        if complete(instruction):
            return 0
    from flota.cli.main import main as run

    status = run()
    # Python's last search for garbage, just before the process ends, would take a seventh of a short command's time.
    gc.freeze()
    return status
