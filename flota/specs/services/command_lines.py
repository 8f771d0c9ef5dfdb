"""Hides the command lines of one-off tasks and of a task's processes, because they may hold passwords. Pure.

These command lines are shown only to users who may change the task's stack. For the commands in a spec, see
stacks/hidden_values.py.
"""

from collections.abc import Sequence

HIDDEN = "<hidden>"
# The columns of `ps -ef`, with the program's name in place of its command line.
PS_NAMES_ONLY = ("-o", "user=UID", "-o", "pid,ppid,c,stime,tname,time", "-o", "comm=CMD")
PS_REFUSAL = "options of ps can show command lines, so they need the role operator for the task's stack: leave them out"


def is_default_ps(arguments: Sequence[str]) -> bool:
    """Whether PS_NAMES_ONLY can stand in for these arguments."""
    return list(arguments) in ([], ["-ef"])
