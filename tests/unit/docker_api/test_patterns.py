"""Regular expressions in filters use Go's syntax and match in linear time."""

import pytest

from flota.docker_api.selection import glob_pattern
from flota.specs.syntax.patterns import Pattern


def test_patterns_that_backtrack_exponentially_in_python_terminate() -> None:
    assert not Pattern("(a*)*b$").is_in("a" * 200)
    assert not Pattern("(a|aa)+$").is_in("a" * 200 + "!")


@pytest.mark.parametrize(
    "text",
    [
        "a(",
        "a)",
        "[a",
        "*a",
        "a**",
        "(?=a)",
        "a\\",
        "[b-a]",
        "a{1001}",
        "a" * 2000,
        "\ud800",
        r"\pL{999}" * 50,
        "(" * 900,
    ],
)
def test_invalid_or_oversized_expressions_are_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"\w"):
        Pattern(text)


def test_case_flags_and_character_classes() -> None:
    assert Pattern("(?i)^WEB$").is_in("web")
    assert Pattern("^[[:alpha:]-]+$").is_in("a-b")
    assert not Pattern("^[[:alpha:]]+$").is_in("a1")
    assert Pattern(r"^\pL+\b").is_in("web-1")
    assert Pattern("^a{x$").is_in("a{x")


def test_a_star_in_an_image_pattern_does_not_match_a_slash() -> None:
    assert glob_pattern("my*").is_in("mysql")
    assert not glob_pattern("my*").is_in("my/app")
    assert glob_pattern("*/a?p:[0-9]").is_in("my/app:1")
    assert glob_pattern("a–é").is_in("a–é")
    assert not glob_pattern("a.p").is_in("app")
