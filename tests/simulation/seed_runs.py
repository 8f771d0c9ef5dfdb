"""Runs many seeds of a simulation from the command line."""

import gc
import logging
import os
import sys
import time
import traceback
from collections.abc import Callable

import structlog

from flota.specs.enums import settle_enums

_PROGRESS_INTERVAL = 25


def prepare_process() -> None:
    """Make this process deterministic, quiet and fast. It may start again, so call this first."""
    if sys.flags.hash_randomization:
        # The order of a set of ids may decide a tie, and a seed must give the same result in every process.
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    settle_enums()
    gc.freeze()
    gc.set_threshold(100_000)


def check_seeds(seeds: range, check: Callable[[int], object]) -> bool:
    """Check every seed, and print the exceptions and the progress. Return whether all seeds have passed."""
    failed, began = [], time.process_time()
    for count, seed in enumerate(seeds, 1):
        try:
            check(seed)
        except Exception:  # noqa: BLE001 - one seed must not end a long run
            failed.append(seed)
            print(f"seed {seed} failed:\n{traceback.format_exc()}", flush=True)
        if count % _PROGRESS_INTERVAL == 0 or count == len(seeds):
            cost = (time.process_time() - began) / count
            print(f"{count} of {len(seeds)} seeds are checked, {cost:.2f} CPU s each; failed: {failed}", flush=True)
    return not failed
