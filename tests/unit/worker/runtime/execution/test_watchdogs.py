"""The watchdog that kills a container when its lease ends. A directory takes the place of the container's cgroup."""

import asyncio
import fcntl
import io
import math
import os
import signal
import subprocess
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock, mock_open

import pytest

from flota.base import linux_calls
from flota.worker.runtime.container import ContainerError
from flota.worker.runtime.execution import processes, watchdog_program
from flota.worker.runtime.execution.watchdog_program import (
    LEASE_FILE,
    THAW_FILE,
    is_all_frozen,
    set_frozen,
    write_deadline,
)
from flota.worker.runtime.execution.watchdogs import Watchdogs
from tests.simulation.scenes import on_virtual_time


@pytest.fixture
def bundle(tmp_path):
    (tmp_path / "task").mkdir()
    return tmp_path / "task"


@pytest.fixture
def group(tmp_path):
    (tmp_path / "group").mkdir()
    (tmp_path / "group/cgroup.freeze").write_text("1")
    return tmp_path / "group"


class Kernel:
    """The program's system calls. The clock begins at 100, and the container exits at 101."""

    def __init__(self, patch, bundle, group):
        self.now, self.polls, self.watched, self.group = 100, 0, None, group
        # The first time at which the group was thawed, and at which each process was killed.
        self.events = {}
        (group / "child").mkdir()
        (group / "child/cgroup.procs").write_text("0\n42\n")
        self.os = Mock(path=os.path, walk=os.walk, replace=os.replace, kill=self.kill, fork=lambda: 0)
        self.stdin, self.oom_score = io.StringIO("unread"), mock_open()
        for name, replacement in {
            "now": lambda: self.now,
            "os": self.os,
            "open": self.open,
            "select": SimpleNamespace(poll=lambda: self, POLLIN=1),
            "_libc": SimpleNamespace(syscall=lambda call, pidfd, number, *_: self.kill(pidfd, number)),
            "sys": SimpleNamespace(argv=["watchdog", str(bundle), str(group), "7"], stdin=self.stdin),
        }.items():
            patch.setattr(watchdog_program, name, replacement, raising=False)

    def open(self, path, *mode):
        if path.startswith("/proc"):
            return self.oom_score()
        return Path(path).open(*mode)

    def register(self, descriptor, events):
        self.watched = descriptor

    def poll(self, milliseconds):
        self.polls += 1
        assert (self.watched, milliseconds >= 0, self.polls < 20) == (7, True, True)
        if (self.group / "cgroup.freeze").read_text() == "0":
            self.events.setdefault("thawed", self.now)
        self.now = round(self.now + milliseconds / 1000, 6)
        return self.now >= 101

    def kill(self, process, number):
        assert number == signal.SIGKILL
        self.events.setdefault(process, self.now)


@pytest.fixture
def kernel(monkeypatch, bundle, group):
    return Kernel(monkeypatch, bundle, group)


@pytest.mark.parametrize(("file", "events"), [(LEASE_FILE, [7, 42, "thawed"]), (THAW_FILE, ["thawed"])])
def test_the_watchdog_acts_exactly_at_a_deadline(kernel, bundle, file, events):
    write_deadline(str(bundle / file), 100.25)
    watchdog_program.main()
    assert kernel.events == dict.fromkeys(events, 100.25)


@pytest.mark.parametrize(("file", "killed"), [(LEASE_FILE, [7, 42]), (THAW_FILE, [])])
def test_a_watchdog_that_crashes_kills_only_a_leased_container(kernel, bundle, file, killed):
    (bundle / file).write_text("damaged")
    with pytest.raises(ValueError, match="damaged"):
        watchdog_program.main()
    assert list(kernel.events) == killed


def test_the_parent_waits_for_its_cgroup_protects_the_watchdog_and_exits(kernel):
    kernel.os.fork = lambda: 43
    watchdog_program.main()
    assert (kernel.stdin.read(), kernel.polls) == ("", 0)
    kernel.oom_score().write.assert_called_once_with("-1000")
    assert kernel.os.setpriority.call_args.args[-1] < 0


@pytest.mark.parametrize("frozen", [False, True])
def test_both_cgroup_versions_are_frozen_and_thawed(tmp_path, group, frozen):
    (tmp_path / "freezer.state").touch()
    (group / "cgroup.events").write_text(f"populated 1\nfrozen {frozen:d}\n")
    for directory in (tmp_path, group):
        set_frozen(str(directory), frozen)
        assert is_all_frozen(str(directory)) == frozen
    assert (group / "cgroup.freeze").read_text() == f"{frozen:d}"


class Node:
    """Real watchdogs. A child of the test is the main process of every container."""

    def __init__(self, bundles, group, process):
        self.process, self.placed, self.pidfds = process, [], []
        self.freezer_group, self.place_watchdog = lambda _: str(group), self.placed.append
        self.watchdogs = Watchdogs(bundles, self, SimpleNamespace(call=asyncio.to_thread), self.pidfd_of)

    def pidfd_of(self, container_id):
        if self.process.returncode is not None:
            return -1
        self.pidfds.append(linux_calls.pidfd_open(self.process.pid))
        return self.pidfds[-1]


@pytest.fixture
def node(bundle, group):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        yield Node(bundle.parent, group, process)


async def test_each_container_gets_one_watchdog_which_kills_it_when_the_lease_ends(node, bundle):
    watchdogs = node.watchdogs
    bundle.with_name("step").mkdir()
    await watchdogs.share_lease("task", "step")
    assert (watchdogs.leased_until("step"), node.placed) == (math.inf, [])
    until = watchdogs.now() + 1000
    await watchdogs.lease("task", until)
    await watchdogs.share_lease("task", "step")
    assert (watchdogs.leased_until("step"), len(node.placed), node.process.poll()) == (until, 2, None)
    with suppress(FileNotFoundError):
        assert "pidfd" not in os.readlink(f"/proc/self/fd/{node.pidfds[-1]}")
    await watchdogs.lease("task", until + 1)
    assert len(node.placed) == 2
    write_deadline(str(bundle / LEASE_FILE), 0)
    await processes.ended(node.process)
    assert node.process.returncode == -signal.SIGKILL


@pytest.mark.parametrize("is_placed", [False, True])
async def test_a_watchdog_that_cannot_start_is_an_error_and_leaves_no_lock(node, bundle, is_placed):
    node.place_watchdog = (lambda pid: os.kill(pid, signal.SIGKILL)) if is_placed else Mock(side_effect=OSError)
    with pytest.raises(ContainerError, match="could not be started"):
        await node.watchdogs.freezable("task")
    with (bundle / "keeper").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)


@on_virtual_time
async def test_an_exited_container_gets_no_watchdog_and_waits_for_the_end_of_its_own(bundle):
    watchdogs, loop = Watchdogs(bundle.parent, None, None, lambda _: -1), asyncio.get_running_loop()
    await watchdogs.lease("task", 0)
    for seconds in (1, 2):
        with (bundle / "keeper").open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            loop.call_at(seconds, lock.close)
            await watchdogs.until_gone("task")
        assert loop.time() == pytest.approx(seconds, abs=0.02)


@pytest.mark.parametrize(("has_deadline", "frozen"), [(True, "0"), (False, "1")])
def test_only_a_freeze_with_a_deadline_is_ended(node, bundle, group, has_deadline, frozen):
    if has_deadline:
        (bundle / THAW_FILE).touch()
    node.watchdogs.end_freeze("task")
    assert ((group / "cgroup.freeze").read_text(), list(bundle.iterdir())) == (frozen, [])
