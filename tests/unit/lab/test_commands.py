"""`flota lab`: listing labs during a removal, and claiming subnets."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from flota.lab import Lab, LabError, layout
from flota.lab.__main__ import lab


def test_a_lab_removed_during_the_listing_is_omitted(monkeypatch: pytest.MonkeyPatch) -> None:
    names = iter([["gone"], []])
    monkeypatch.setattr(Lab, "names", lambda: next(names, []))
    done = CliRunner().invoke(lab, ["ls"])
    assert (done.exit_code, done.output.split()) == (0, ["LAB", "NODE", "ADDRESS", "ROLE", "STATE"])


@pytest.mark.parametrize("subnet", ["198.18.1.0/25", "10.0.0.0/24", "198.18.1.1/24", "2001:2::/64", "x"])
def test_an_invalid_subnet_is_refused_before_anything_is_created(
    subnet: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(layout, "RUN", tmp_path / "run")
    monkeypatch.setattr(layout, "STATE", tmp_path / "state")
    with pytest.raises(LabError, match=r"a /24 of 198\.18\.0\.0/15 is needed"):
        layout.claim("lab", 1, 0, (), subnet)
    assert not list(tmp_path.iterdir())


@pytest.mark.needs("ip")
def test_the_subnet_of_another_lab_is_refused(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(layout, "RUN", tmp_path / "run")
    monkeypatch.setattr(layout, "STATE", tmp_path / "state")
    assert layout.claim("one", 1, 0, (), "198.19.77.0/24").addresses() == {"m1": "198.19.77.11"}
    with pytest.raises(LabError, match=r"198\.19\.77\.0/24': this machine has a route to it already"):
        layout.claim("two", 1, 0, (), "198.19.77.0/24")
    assert layout.names() == ["one"]
