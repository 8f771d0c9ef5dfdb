"""During an upgrade, a daemon of an earlier release imports and starts the new code by its former module names."""

import importlib.util

import pytest

from tests.released import disks
from tests.released.versions import COMMITS


@pytest.mark.parametrize("version", [version for version in COMMITS if version >= "0.3.0"])
def test_every_module_name_of_an_earlier_release_resolves(tmp_path, version):
    disks.release(tmp_path, version)
    source = tmp_path / "source"
    names = [
        "flota." + ".".join(file.relative_to(source).with_suffix("").parts).removeprefix("flota.")
        for package in ("flota", "manager", "overlay", "stacks", "worker")
        for file in (source / package).rglob("*.py")
        if file.stem != "__init__"
    ]
    assert "flota.worker.__main__" in names
    assert [name for name in names if importlib.util.find_spec(name) is None] == []
