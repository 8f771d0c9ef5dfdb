"""When the cgroup option favordynmods is enabled, and which other mount options are preserved."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from flota.worker.runtime.cgroups import cgroup_tuning

SYSTEMD = "rw,seclabel,nsdelegate,memory_recursiveprot"


@pytest.fixture
def sets(monkeypatch: pytest.MonkeyPatch) -> list[set[str]]:
    """The option sets that were passed to the kernel."""
    told: list[set[str]] = []
    monkeypatch.setattr(cgroup_tuning, "_set", lambda options: told.append(set(options)))
    monkeypatch.setattr(cgroup_tuning, "_FIRST_CGROUP_NAMESPACE", -1)
    return told


@pytest.fixture
def proc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Path]:
    """A function that builds a fake /proc. The process is in the initial cgroup namespace unless `inside` is true."""

    def make(release: str, here: str | None, first: str | None = None, *, inside: bool = False) -> Path:
        for process, options in (("self", here), ("1", first)):
            (tmp_path / process / "ns").mkdir(parents=True)
            lines = ["24 29 0:22 / /proc rw,relatime - proc proc rw"]
            if options is not None:
                lines.append(f"35 24 0:30 / /sys/fs/cgroup rw,nosuid shared:9 - cgroup2 cgroup2 {options}")
            (tmp_path / process / "mountinfo").write_text("\n".join(lines) + "\n")
        (tmp_path / "sys/kernel").mkdir(parents=True)
        (tmp_path / "sys/kernel/osrelease").write_text(release + "\n")
        namespace = tmp_path / "self/ns/cgroup"
        namespace.touch()
        if not inside:
            monkeypatch.setattr(cgroup_tuning, "_FIRST_CGROUP_NAMESPACE", os.stat(namespace).st_ino)
        return tmp_path

    return make


@pytest.mark.parametrize("release", ["6.18.0", "6.18.44-fc-v769", "7.0-rc1", "10.2.1"])
def test_favordynmods_is_added_to_the_existing_options(
    sets: list[set[str]], proc: Callable[..., Path], release: str
) -> None:
    assert cgroup_tuning.free(proc(release, SYSTEMD))
    assert sets == [{"nsdelegate", "memory_recursiveprot", "favordynmods"}]


@pytest.mark.parametrize("release", ["6.17.9", "6.1.0-56-cloud-amd64", "5.10.0", "unknown"])
def test_favordynmods_is_not_set_before_kernel_6_18(
    sets: list[set[str]], proc: Callable[..., Path], release: str
) -> None:
    assert not cgroup_tuning.free(proc(release, SYSTEMD))
    assert sets == []


def test_nothing_changes_if_favordynmods_is_already_set(sets: list[set[str]], proc: Callable[..., Path]) -> None:
    assert cgroup_tuning.free(proc("6.1.0", SYSTEMD + ",favordynmods"))
    assert sets == []


def test_options_are_read_from_pid_1_if_the_daemon_has_no_cgroup2_mount(
    sets: list[set[str]], proc: Callable[..., Path]
) -> None:
    """The daemon runs with cgroup v1, in a mount namespace without the v2 tree."""
    assert cgroup_tuning.free(proc("6.18.1", None, "rw,nsdelegate"))
    assert sets == [{"nsdelegate", "favordynmods"}]


def test_favordynmods_is_set_on_a_machine_with_only_cgroup_v1(sets: list[set[str]], proc: Callable[..., Path]) -> None:
    assert cgroup_tuning.free(proc("6.18.1", None))
    assert sets == [{"favordynmods"}]


def test_nothing_is_set_from_a_nested_cgroup_namespace(sets: list[set[str]], proc: Callable[..., Path]) -> None:
    assert not cgroup_tuning.free(proc("6.18.1", SYSTEMD, inside=True))
    assert sets == []


def test_a_refusal_by_the_kernel_is_logged(proc: Callable[..., Path], monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(options: set[str]) -> None:
        raise PermissionError(1, "Operation not permitted")

    place = proc("6.18.1", SYSTEMD)
    monkeypatch.setattr(cgroup_tuning, "_set", refuse)
    with capture_logs() as logs:
        assert not cgroup_tuning.free(place)
    assert "containers that fork often may slow this machine down" in logs[0]["event"]
