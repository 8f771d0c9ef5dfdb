"""Writes the reference page from the catalogue: `python -m flota.manager.problems.reference FILE`."""

import sys
from pathlib import Path

from flota.manager.problems.catalogue import CODES
from flota.manager.problems.model import ADVICE, Code
from flota.specs.messages.problems import severity_word
from flota.v1.problems_pb2 import Problem

_INTRODUCTION = """# Problem codes

Every problem that `flota status` lists has one of these codes, which stay the same in later releases. The topic is
the one for `flota notify add --on`. This page is made by `make docs`.

**`flota status` prints each problem with its remedy, or a command that shows its cause.** Some entries below add
more help. If a situation is intended, [acknowledge it](../guides/problems.md#acknowledge-a-known-problem).
"""


def page() -> str:
    """The whole page."""
    return _INTRODUCTION + "".join(_entry(CODES[name]) for name in sorted(CODES))


def _entry(code: Code) -> str:
    facts = [severity_word(Problem(severity=code.severity)).capitalize()]
    facts += [] if code.severity == ADVICE else [f"topic `{code.topic}`"]
    facts += [f"listed after {_duration(code.grace)}"] if code.grace else []
    facts += [f"pending for {_duration(code.delay)}"] if code.delay else []
    facts += ["[short outages add up](alarms.md#short-outages)"] if code.cumulative else []
    facts += ["shown to admins only"] if code.admin_only else []
    fix = f"\n**Fix:** {code.remedy}\n" if code.remedy else ""
    return f"\n## {code.name}\n{'; '.join(facts)}.\n\n{code.meaning}\n{fix}"


def _duration(seconds: float) -> str:
    return f"{seconds / 60:g} minutes" if seconds >= 120 else f"{seconds:g} seconds"


if __name__ == "__main__":
    Path(sys.argv[1]).write_text(page())
