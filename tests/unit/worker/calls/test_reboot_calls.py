"""A worker runs its reboot command once per request, and only if the request names its current boot id."""

import asyncio
import subprocess
import sys
from contextlib import contextmanager

import pytest

from flota.rpc.errors import FailedPrecondition, Unavailable
from flota.v1.reboots_pb2 import RebootRequest
from flota.worker.calls import reboots
from flota.worker.calls.reboots import RebootServicer

HOLD = "import fcntl, sys; file = open(sys.argv[1], 'w'); fcntl.lockf(file, fcntl.LOCK_EX); print(); sys.stdin.read()"


@pytest.fixture(autouse=True)
def lock(tmp_path, monkeypatch):
    monkeypatch.setattr(reboots, "_PACKAGE_LOCKS", [tmp_path / "lock"])
    return tmp_path / "lock"


@contextmanager
def held(lock):
    with subprocess.Popen([sys.executable, "-uc", HOLD, lock], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as dpkg:
        dpkg.stdout.readline()
        yield


def ask(servicer, request=1, boot_id="now"):
    return servicer.Reboot(RebootRequest(boot_id=boot_id, request=request), None)


async def test_the_command_runs_once_for_each_request_even_if_its_call_ends(tmp_path):
    runs = tmp_path / "runs"
    servicer = RebootServicer(["sh", "-c", f"echo >> {runs}"], "now", lambda: False)
    first = asyncio.create_task(ask(servicer))
    await asyncio.sleep(0)
    first.cancel()
    await asyncio.gather(ask(servicer), ask(servicer))
    assert runs.read_text() == "\n"
    await ask(servicer, request=2)
    assert runs.read_text() == "\n\n"


@pytest.mark.parametrize(("boot_id", "is_shutting_down"), [("earlier", False), ("", False), ("now", True)])
async def test_a_call_for_another_boot_or_during_shutdown_runs_nothing(tmp_path, boot_id, is_shutting_down):
    await ask(RebootServicer(["touch", str(tmp_path / "run")], "now", lambda: is_shutting_down), boot_id=boot_id)
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize(
    ("command", "why"),
    [([], "no reboot command"), (["/missing"], "No such file"), (["sh", "-c", "echo denied >&2; exit 1"], ": denied")],
)
async def test_a_command_that_fails_says_why(command, why):
    with pytest.raises(FailedPrecondition, match=why):
        await ask(RebootServicer(command, "now", lambda: False))


async def test_the_command_does_not_run_while_dpkg_has_its_lock(tmp_path, lock):
    servicer = RebootServicer(["touch", str(tmp_path / "run")], "now", lambda: False)
    with held(lock), pytest.raises(Unavailable):
        await ask(servicer)
    assert not (tmp_path / "run").exists()
    await ask(servicer)
    assert (tmp_path / "run").exists()


async def test_a_command_killed_by_the_shutdown_counts_as_successful():
    await ask(RebootServicer(["sh", "-c", "kill $$"], "now", lambda: False))
