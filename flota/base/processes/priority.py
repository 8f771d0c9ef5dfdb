"""Raises this process's CPU priority without passing it on to the programs that it starts.

A child with the manager's priority would get three times the CPU time of the node's worker and proxy. The kernel's
SCHED_RESET_ON_FORK is unsuitable: it also lowers the priority of new threads, which share the interpreter lock.
"""

import os
from contextlib import suppress

# The nice value before `raise_own`.
_inherited: int | None = None


def raise_own(nice: int) -> None:
    """Set this process's nice value, if it has the privilege. Call this before any thread starts."""
    global _inherited
    _inherited = os.getpriority(os.PRIO_PROCESS, 0)
    with suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, 0, nice)


def reset_child(pid: int, *, leads_group: bool) -> None:
    """Reset a new child's scheduling priority to the value that this process inherited at startup."""
    if _inherited is not None:
        with suppress(OSError):
            os.setpriority(os.PRIO_PGRP if leads_group else os.PRIO_PROCESS, pid, _inherited)
