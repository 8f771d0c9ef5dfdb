"""Users' patterns on texts that almost match. A backtracking engine would not finish."""

import sys

import pytest

from flota.specs.dockerfile.patterns import Ignored, name_pattern
from flota.specs.routing.matching import replace_all


def test_a_glob_with_many_stars() -> None:
    glob, name = "*-" * 20 + "*.log", "a-" * 100
    assert name not in Ignored([glob])
    assert not name_pattern(glob).fullmatch(name)
    assert f"{name}.log/inner" in Ignored([glob])
    assert name_pattern(glob).fullmatch(f"{name}.log")


def test_a_route_with_nested_repetition() -> None:
    path = "/how-to-configure-a-reverse-proxy-for-your-application"
    assert replace_all("^/([a-z]+-?)+/$", "/$1", f"{path}.html") == f"{path}.html"
    assert replace_all("^/([a-z]+-?)+/$", "/$1", f"{path}/") == "/application"


@pytest.mark.parametrize("platform", ["linux", "darwin"])
def test_both_engines_agree(platform: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", platform)
    ignored = Ignored([*(f"file {number}" for number in range(250)), "?.key", "!a.key"])
    assert all(name in ignored for name in ("file 0", "file 249/x\ny", "é.key", "\udcff.key"))
    assert not any(name in ignored for name in ("file 250", "a.key", "ab.key"))
    assert replace_all("^a|(b)|c*", "[$1]", "aéba") == "[]é[b]a[]"
