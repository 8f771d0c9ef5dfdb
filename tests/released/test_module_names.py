"""During an upgrade, a daemon of the previous release imports and starts the new code by its former module names."""

import importlib.util

from tests.released import disks


def test_every_module_name_of_the_previous_release_resolves(tmp_path):
    disks.release(tmp_path, disks.PREVIOUS)
    source = tmp_path / "source"
    names = [
        "flota." + ".".join(file.relative_to(source).with_suffix("").parts).removeprefix("flota.")
        for package in ("flota", "manager", "overlay", "stacks", "worker")
        for file in (source / package).rglob("*.py")
        if file.stem != "__init__"
    ]
    assert "flota.worker.process" in names
    assert [name for name in names if importlib.util.find_spec(name) is None] == []
