"""The version that flota reports."""

import sys
from importlib.metadata import PackageNotFoundError, version

import pytest

from flota.base.own_version import release


@pytest.mark.parametrize("file", ["flota-7.1.dist-info/METADATA", "flota.egg-info/PKG-INFO"])
def test_the_first_installation_on_the_path_counts(tmp_path, monkeypatch, file):
    assert release() == version("flota")
    (tmp_path / file).parent.mkdir()
    (tmp_path / file).write_text("Metadata-Version: 2.1\nName: flota\nVersion: 7.1\n\nVersion: of the README\n")
    monkeypatch.syspath_prepend(tmp_path)
    assert release.__wrapped__() == version("flota") == "7.1"


def test_a_missing_installation_is_an_error(monkeypatch):
    monkeypatch.setattr(sys, "path", [])
    with pytest.raises(PackageNotFoundError):
        release.__wrapped__()
