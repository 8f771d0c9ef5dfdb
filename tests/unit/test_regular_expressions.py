"""No regular expression of the source backtracks for long on a text that almost matches.

`re` does not count its steps, so the test limits processor time. The margin is wide: a linear match of the longest text
takes some hundredths of a second, and a quadratic one takes tens of seconds.
"""

import importlib
import re
import signal
import time
from pathlib import Path

import pytest

import flota
from tests.unit.near_matches import expressions, near_matches

# The numbers of repetitions. A text gets to the next one only if a character takes at least these seconds.
STAGES = ((500, 50e-9), (5_000, 400e-9), (100_000, 0))
LONGEST = 400_000
LIMIT = 1.0

# Modules whose expressions may be quadratic, and what they read. They are tried only on short texts.
SHORT_INPUT = {
    "restic.preparation": "an error of restic",
    "error_reasons": "the last 2,000 characters of an error",
    "terminal.next_steps": "an error, on the command line of the user who caused it",
    "foreign_firewalls": "a rule of the node's own firewall",
    "shipping.loki": "an error of Loki",
    "execution.oci": "an error of the container runtime",
    "rendering.pages": "comments in the dashboard's own templates; users' text is escaped",
    "readiness.health": "the output of a health check, cut to its limit",
    "copies.open_files": "a file of /proc/PID/fdinfo",
}


class TooSlow(Exception):
    pass


def interrupt(*_):
    raise TooSlow


def seconds_for(pattern: re.Pattern, is_searched: bool, text: str) -> float:
    subject = text.encode("latin-1") if isinstance(pattern.pattern, bytes) else text
    signal.setitimer(signal.ITIMER_VIRTUAL, LIMIT)
    began = time.thread_time()
    try:
        if is_searched:
            pattern.sub(subject[:0], subject)
        else:
            pattern.fullmatch(subject)
        return time.thread_time() - began
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)


def slow_text(pattern: re.Pattern, is_searched: bool, stages=STAGES) -> str:
    """Describe a text on which the pattern exceeds the limit, or return ""."""
    previous = signal.signal(signal.SIGVTALRM, interrupt)
    try:
        for start, piece in near_matches(pattern):
            for end in ("\0", "\n\0\n!"):
                for count, suspicious in stages:
                    text = start + piece * min(count, LONGEST // len(piece)) + end
                    if seconds_for(pattern, is_searched, text) < suspicious * len(text):
                        break
    except TooSlow:
        return f"{start!r} + {piece!r} * N + {end!r}"
    finally:
        signal.signal(signal.SIGVTALRM, previous)
    return ""


def sources():
    root = Path(flota.__file__).parent
    for path in sorted([*root.glob("*.py"), *(path for folder in root.iterdir() for path in folder.rglob("*.py"))]):
        source = path.read_text()
        if re.search(r"^ *import re$", source, re.MULTILINE):
            yield importlib.import_module(".".join(path.relative_to(root.parent).with_suffix("").parts)), source


def test_no_expression_of_the_source_is_slow():
    slow, tried = [], set()
    for module, source in sources():
        stages = ((50, 0),) if module.__name__.endswith(tuple(SHORT_INPUT)) else STAGES
        for pattern, is_searched in expressions(module, source):
            tried.add(pattern)
            if text := slow_text(pattern, is_searched, stages):
                slow.append(f"{module.__name__}: {pattern.pattern!r} on {text}")
    assert not slow, "\n".join(slow)
    assert len(tried) > 300


@pytest.mark.parametrize(
    ("pattern", "is_searched", "is_slow"),
    [
        (r"[a-zA-Z0-9](?:[-_]*[a-zA-Z0-9]+)*", False, True),  # Exponential: the former pattern of a service's name.
        (r"\{\{(.*?)\}\}", True, True),  # Quadratic, but only in a search.
        (r"\{\{(.*?)\}\}", False, False),
    ],
)
def test_slow_expressions_are_told_from_others(pattern, is_searched, is_slow):
    assert bool(slow_text(re.compile(pattern), is_searched)) == is_slow
