"""A command reaches the intended swarm or fails.

In these tests, ssh is a script that runs `flota dial-stdio` against the daemon in the folder named after the host.
"""

import asyncio
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from flota.admin.provisioning import ssh_destinations
from flota.client.connection import contexts, ssh
from flota.client.connection.target_selection import DEFAULT_HOST, choose
from flota.client.reconnect import until_true
from flota.client.session import connect
from flota.lab.machine import environment
from flota.rpc import liveness
from flota.rpc.servers import local_server
from flota.rpc.staleness import mark_stale, stale_reason
from flota.v1.control_pb2 import GetClusterRequest
from tests.unit.cli.conftest import Flota, Ran
from tests.unit.cli.daemon import Daemon

pytestmark = pytest.mark.slow

SSH = """#!/bin/sh
while [ "$1" != -- ]; do shift; done
case $3 in *--manager) flag=--manager ;; esac
echo "Welcome to $2"
echo $$ >"{folder}/$2/pid"
exec {python} -m flota.cli -H "{folder}/$2/flota.sock" dial-stdio $flag
"""


@pytest.fixture(autouse=True)
def laptop(flota: Flota, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "ssh").write_text(SSH.format(python=sys.executable, folder=tmp_path))
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))


@pytest.fixture
def managers(tmp_path: Path) -> Iterator[tuple[Daemon, Daemon]]:
    """Two managers, a and b, that report the swarm ID `production`."""
    for name in "ab":
        (tmp_path / name).mkdir()
        (tmp_path / name / "manager.sock").symlink_to("flota.sock")
    with Daemon(tmp_path / "a") as a, Daemon(tmp_path / "b") as b:
        for one in (a, b):
            one.begin()
            one.local.info.cluster_id = "production"
        yield a, b


def test_a_machine_that_moved_to_another_swarm_is_refused(flota: Flota, managers) -> None:
    a, b = managers
    assert flota("context", "add", "prod", "ssh://a", "ssh://b").status == 0
    a.local.info.cluster_id = "staging"
    assert flota("-c", "prod", "network", "create", "front").status == 0
    assert [one.cluster.store.networks.by_name("front") is not None for one in managers] == [False, True]
    b.local.info.cluster_id = "staging"
    done = flota("-c", "prod", "network", "rm", "front")
    assert (done.status, "b: it is in another swarm now, staging" in done.err) == (1, True)


def test_a_context_without_a_swarm_id_records_the_first_one_it_sees(flota: Flota, managers) -> None:
    contexts.save(contexts.Context("prod", ("ssh://a",)))
    assert flota("-c", "prod", "whoami").status == 0
    assert contexts.load("prod").swarm == "production"


def test_a_new_swarm_does_not_inherit_the_managers_of_its_context() -> None:
    contexts.save(earlier := contexts.Context("a", ("ssh://a", "ssh://b"), swarm="production"))
    ssh_destinations.begin("a", "a", "production")
    assert contexts.load("a") == earlier
    ssh_destinations.begin("a", "a", "staging")
    assert contexts.load("a") == contexts.Context("a", ("ssh://a",), swarm="staging")


def test_a_variable_that_overrides_the_context_causes_a_warning(flota: Flota) -> None:
    contexts.save(contexts.Context("prod", ("ssh://a",)))
    assert "Warning: FLOTA_HOST is set, and overrides the current context" in flota("context", "use", "prod").err
    listed = flota("context", "ls")
    assert (f"commands go to {os.environ['FLOTA_HOST']}:" in listed.err, "*" in listed.out) == (True, False)


def test_a_manager_that_does_not_answer_is_added_with_a_warning(flota: Flota, managers) -> None:
    done = flota("context", "add", "prod", "ssh://gone", "ssh://a")
    assert (done.status, "Warning: Cannot connect over SSH to gone" in done.err) == (0, True)
    assert contexts.load("prod").hosts == ("ssh://gone", "ssh://a")


def cut_off(manager: Daemon, monkeypatch) -> None:
    async def stale():
        mark_stale("no leader")
        return manager.cluster.store

    monkeypatch.setattr(manager.control, "_fresh", stale)


def test_a_manager_without_a_leader_is_the_last_resort(flota: Flota, managers, monkeypatch) -> None:
    cut_off(managers[0], monkeypatch)
    monkeypatch.setattr(ssh, "_HANDICAP", 60.0)
    assert flota("-H", "ssh://a,b", "whoami", "--format", "{{.Host}}") == Ran(0, "ssh://b\n", "")
    done = flota("-H", "ssh://a,gone", "whoami", "--format", "{{.Host}}")
    assert done == Ran(0, "ssh://a\n", "flota: warning: this may be old: no leader\n")


def test_a_session_fails_over_from_a_partitioned_manager(managers, monkeypatch) -> None:
    monkeypatch.setattr("flota.client.session._SEARCH_PAUSE", 0.0)
    monkeypatch.setattr(ssh, "_HEAD_START", 60.0)

    async def work() -> None:
        async with asyncio.timeout(60), connect("ssh://a,b") as session:

            async def is_fresh(hear) -> bool:
                return not stale_reason(await session.control.GetCluster(GetClusterRequest()).trailing_metadata())

            assert await is_fresh(None)
            cut_off(managers[0], monkeypatch)
            await until_true(session, is_fresh)
            assert session.tunnel.machine == "b"

    asyncio.run(work())


def test_a_stalled_connection_is_abandoned_although_ssh_keeps_it_open(managers, tmp_path: Path, monkeypatch) -> None:
    """An ssh master connection without ServerAliveInterval stays open when it stalls."""

    async def work() -> None:
        async with asyncio.timeout(60), connect("ssh://a,b") as session:

            async def answers(hear) -> bool:
                return bool(await session.control.GetCluster(GetClusterRequest()))

            await answers(None)
            first = session.tunnel.machine
            (tmp_path / first / "manager.sock").unlink()
            os.kill(int((tmp_path / first / "pid").read_text()), signal.SIGSTOP)
            await until_true(session, answers)
            assert session.tunnel.machine != first

    monkeypatch.setattr(ssh, "_MISSED_BEATS", 2)
    asyncio.run(work())


def test_a_session_fails_over_when_the_manager_process_stops(managers, tmp_path: Path, monkeypatch) -> None:
    """This happens after a demotion: the machine's daemon still answers."""
    monkeypatch.setattr(ssh, "_HEAD_START", 60.0)

    async def work() -> None:
        manager = local_server(tmp_path / "a/manager.sock")
        await manager.start()
        async with asyncio.timeout(60), connect("ssh://a,b") as session:

            async def is_at_b(hear) -> bool:
                await session.control.GetCluster(GetClusterRequest())
                return session.tunnel.machine == "b"

            assert not await is_at_b(None)
            await manager.stop(600)
            await until_true(session, is_at_b)

    asyncio.run(work())


async def test_a_process_counts_as_hung_only_when_it_does_not_answer(tmp_path: Path) -> None:
    def watch(name: str) -> None:
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(str(tmp_path / name))
        liveness.until_gone(connection, 1.0)

    with socket.socket(socket.AF_UNIX) as frozen, ThreadPoolExecutor() as threads:
        frozen.bind(str(tmp_path / "frozen"))
        frozen.listen()
        busy = local_server(tmp_path / "busy")
        await busy.start()
        watching = threads.submit(watch, "busy")
        try:
            # These calls block the busy server's event loop.
            for _ in range(3):
                with pytest.raises(TimeoutError):
                    watch("frozen")
            assert not watching.done()
        finally:
            await busy.stop(0)
        watching.result()


def test_a_killed_command_leaves_no_files(managers, tmp_path: Path) -> None:
    (temporary := tmp_path / "t").mkdir()
    code = (
        "import asyncio, os\nfrom flota.client.session import connect\nasync def main():\n"
        " async with connect('ssh://a') as session:\n  await session.info()\n  os.kill(os.getpid(), 9)\n"
        "asyncio.run(main())"
    )
    done = subprocess.run([sys.executable, "-c", code], env=os.environ | {"TMPDIR": str(temporary)}, check=False)
    assert (done.returncode, list(temporary.iterdir())) == (-signal.SIGKILL, [])


def test_ssh_works_on_systems_without_o_path(flota: Flota, managers, monkeypatch) -> None:
    monkeypatch.delattr(os, "O_PATH")
    assert flota("-H", "ssh://a", "whoami").status == 0


@pytest.mark.needs("ssh")
def test_ssh_options_override_user_settings_that_would_break_the_pipe(tmp_path: Path) -> None:
    (tmp_path / "own").write_text(
        "IgnoreUnknown UseKeychain\nUseKeychain yes\nStdinNull yes\nSessionType none\nForkAfterAuthentication yes\n"
    )
    command = [str(shutil.which("ssh", path=os.defpath)), "-G", "-F", tmp_path / "own", *ssh.ssh_command("a")[1:]]
    settings = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
    assert {"stdinnull no", "sessiontype default", "forkafterauthentication no"} <= set(settings)


def test_a_hanging_ssh_login_times_out(flota: Flota, tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "ssh").write_text("#!/bin/sh\nexec cat\n")
    monkeypatch.setattr(ssh, "_ASKING_LOGIN", 0.1)
    done = flota("-H", "ssh://a", "whoami")
    assert (done.status, "Cannot connect over SSH to a: no answer" in done.err) == (1, True)


async def test_only_asyncio_reaps_ssh(monkeypatch) -> None:
    """Otherwise asyncio occasionally prints "Unknown child process"."""
    link = await ssh._Link.start("a", ["sleep", "60"])
    polls = []
    monkeypatch.setattr(subprocess.Popen, "poll", lambda process: polls.append(process))
    closing = asyncio.create_task(link.close())
    await asyncio.sleep(0)
    closing.cancel()
    await asyncio.wait([closing])
    assert (link._process.returncode, polls) == (-signal.SIGTERM, [])


def test_pipes_that_outlive_ssh_are_closed(managers, tmp_path: Path) -> None:
    """With ControlPersist, the ssh master process keeps the pipes open."""
    os.mkfifo(end := tmp_path / "end")
    script = tmp_path / "ssh"
    script.write_text(script.read_text().replace("exec ", f"cat {end} &\nexec "))
    command = [sys.executable, "-m", "flota.cli", "-H", "ssh://a", "whoami"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    end.write_text("")
    assert (done.returncode, done.stderr) == (0, "")


def test_an_empty_context_or_credentials_value_is_an_error(flota: Flota, managers, monkeypatch) -> None:
    monkeypatch.delenv("FLOTA_HOST")
    contexts.save(contexts.Context("prod", ("ssh://a",)))
    contexts.use("prod")
    assert flota("--context", "", "node", "ls").status == 125
    monkeypatch.setenv("FLOTA_CREDENTIALS", "")
    done = flota("node", "ls")
    assert (done.status, "FLOTA_CREDENTIALS is empty" in done.err) == (125, True)


@pytest.mark.parametrize("variables", [{}, {"FLOTA_CONTEXT": "prod"}, {"FLOTA_CREDENTIALS": "FLTCRD-1-x"}])
def test_a_lab_machine_ignores_contexts_and_uses_its_local_daemon(variables: dict[str, str], monkeypatch) -> None:
    monkeypatch.delenv("FLOTA_IN_LAB")
    contexts.save(contexts.Context("prod", ("ssh://a",)))
    contexts.use("prod")
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(os, "environ", environment())
    assert choose() == (DEFAULT_HOST, "", "")
