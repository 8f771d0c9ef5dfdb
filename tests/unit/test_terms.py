"""Identifiers use the field's standard terms. Names in the released .proto files are exempt: they cannot change."""

import functools
import re
import tokenize
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
FOLDERS = ("bench", "flota", "manager", "overlay", "proto", "stacks", "tests", "tools", "worker")

# A pattern over the lower-case words of an identifier, joined by underscores → the standard term.
RETIRED = {
    "silent|silence": "unreachable, idle time",
    "stand_ins?": "replacement task",
    "unsteady": "flapping",
    "troubles?|troubled": "problem",
    "look(s|ed|ing)?(?!_(up|like|for|as|into))": "poll, check",
    "shadows?": "snapshot",
    "pictures?": "snapshot, view",
    "keepers?": "watchdog",
    "wish|wishes": "recommendation",
    "instants?": "scheduled time",
    "patience": "timeout",
}
RETIRED_IN_CONSTANTS = {"most": "MAX_…", "tries": "…_ATTEMPTS"}
ANY_RETIRED = re.compile("|".join(RETIRED | RETIRED_IN_CONSTANTS))


@functools.cache
def standard_term_for(identifier):
    words = "_".join(re.findall(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+", identifier)).lower()
    if not ANY_RETIRED.search(words):
        return ""
    retired = RETIRED | (RETIRED_IN_CONSTANTS if identifier.isupper() else {})
    return next((term for pattern, term in retired.items() if re.search(f"(?:^|_)(?:{pattern})(?:_|$)", words)), "")


@pytest.mark.parametrize("identifier", ["_MOST_BYTES", "_JOIN_PATIENCE", "SilentNodes", "stand_in", "_OPEN_TRIES"])
def test_a_retired_word_is_found_in_any_spelling(identifier):
    assert standard_term_for(identifier)


@pytest.mark.slow
def test_no_identifier_has_a_retired_word():
    released = {name for file in ROOT.glob("proto/flota/v1/*.proto") for name in declared_in(file)}
    first_use = {}
    for file in (file for folder in FOLDERS for file in (ROOT / folder).rglob("*.py") if "_pb2" not in file.name):
        names = set()
        # Tokenizing is slow, and most files have no retired word even in their comments and strings.
        if any(map(standard_term_for, set(re.findall(r"\w+", file.read_text())) - released)):
            with file.open("rb") as source:
                names = {token.string for token in tokenize.tokenize(source.readline) if token.type == tokenize.NAME}
        for name in (names | {file.stem}) - released:
            first_use.setdefault(name, file.relative_to(ROOT))
    wrong = [f"{file}: {name} (use: {term})" for name, file in first_use.items() if (term := standard_term_for(name))]
    assert wrong == []


def declared_in(proto):
    return re.findall(r"\w+", re.sub(r"//.*", "", proto.read_text()))
