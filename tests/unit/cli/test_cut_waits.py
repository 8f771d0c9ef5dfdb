"""A wait that is cut short is no success: every waiting command with a closed output, and with SIGINT."""

import asyncio
import copy
import os
import signal
import subprocess
import sys
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from flota.cli.main import main
from flota.client.session import Session
from flota.manager.controllers.git_sync.loop import FollowedStacks
from flota.terminal.failures import CommandFailed
from flota.v1.backups_pb2 import BackupStatus, ListBackupStatusesResponse, RestoreVolumeResponse
from flota.v1.objects_pb2 import VolumeMove
from flota.v1.releases_pb2 import Gate
from flota.v1.volume_transfers_pb2 import ListVolumeMovesResponse, VolumeMoveStatus
from tests.simulation.orchestration.followed import Servers
from tests.unit.cli.commands import ALL
from tests.unit.cli.stacks import QUICK, write

SHOP = (
    QUICK
    + """
services:
  web: {<<: *quick, image: "web:${VERSION:-1}", deploy: {<<: *deploy, rollback_config: *update}}
  report: {image: report, deploy: {mode: replicated-job}, x-flota: {schedule: "0 3 * * *"}}
"""
)
DEPLOY = "stack deploy -c compose.yml shop"
UPDATE = "service update -d --image web:2 shop_web"
CANARY = f"{UPDATE} --replicas 2 --canary 50% --route-add shop.test,port=80"
FOLLOW = "stack follow -d blog --git git://git.test/shop --branch main"
# Each command, the arguments with which it waits, and the commands that come before it.
WAITS = {
    "service create": ["--name db --update-monitor 1ms --stop-grace-period 0s db"],
    "service update": ["--image web:2 shop_web"],
    "service scale": ["shop_web=2"],
    "service rollback": ["shop_web", UPDATE],
    "service restart": ["shop_web"],
    "service stop": ["shop_web"],
    "service start": ["shop_web", "service stop -d shop_web", "service scale -d shop_web=2"],
    "service resume": ["shop_web", UPDATE, "service pause shop_web"],
    "service promote": ["shop_web", CANARY],
    "service abort": ["shop_web", "service scale -d shop_web=2", UPDATE, "service pause shop_web"],
    "service run": ["shop_report"],
    "stack deploy": ["-c compose.yml shop"],
    "stack rollback": ["--to 1 shop", f"{DEPLOY} -d"],
    "stack promote": ["shop", f"{DEPLOY} --timeout 1s"],
    "stack abort": ["shop", f"{DEPLOY} --timeout 1s"],
    "stack rm": ["shop"],
    "stack follow": ["blog --git git://git.test/shop --branch main"],
    "stack sync": ["blog", FOLLOW],
    "stack resume": ["blog", FOLLOW, "stack suspend blog"],
    "node update": ["--availability drain --wait m1"],
    "node reboot": ["w1"],
    "swarm ca": ["--rotate"],
    "volume move": ["data w1"],
    "volume backup restore": ["--undo data.replaced-1"],
}
# Commands that wait for a node's work: their arguments, and the function or call that waits.
NODE_WAITS = {
    "node handover": ("", "flota.client.session.Session.agent"),
    "recover": ("", "flota.admin.recovery.run.recover"),
    "run": ("-d web true", "flota.cli.streams.one_off.find_service"),
    "volume backup create": ("data", "flota.cli.volumes.backups.create"),
    "volume export": ("-o data.tar data", "flota.cli.volumes.data.export_volume"),
    "volume import": ("data /srv/data", "flota.client.volume_data.run_import"),
    "cp": ("notes web:/srv", "flota.cli.commands.cp.upload"),
}
# The same for commands whose output is their result. They end when that is closed.
STREAMS = {
    "run": ("web true", "flota.cli.streams.one_off.find_service"),
    "volume export": ("data", "flota.cli.volumes.data.export_volume"),
    "cp": ("web:/srv -", "flota.cli.commands.cp.download"),
    "exec": ("web true", "flota.terminal.streams.exec_session.Conversation.hold"),
}
# The leader applies the --timeout of this command, and no controller runs here.
WITHOUT_OWN_TIMEOUT = {"node reboot"}


class EndlessTransfers:
    """Stands in for the nodes' volume moves and backups, which never end."""

    move = VolumeMoveStatus(move=VolumeMove(id="1", phase=VolumeMove.PHASE_COPYING), volumes=["data"])

    async def MoveVolume(self, request):
        return self.move

    async def ListVolumeMoves(self, request):
        return ListVolumeMovesResponse(moves=[self.move])

    async def UndoRestore(self, request):
        return RestoreVolumeResponse(kept={"data": "data.replaced-2"})

    async def ListBackupStatuses(self, request):
        return ListBackupStatusesResponse(statuses=[BackupStatus(volume="data", unsaved_restore="1")])


@pytest.fixture(params=WAITS)
def waiting(request, swarm, flota, tmp_path, monkeypatch):
    """The name and arguments of a command that will wait without end, because the swarm has stopped working."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(Session, "moves", EndlessTransfers())
    monkeypatch.setattr(Session, "backups", EndlessTransfers())
    git = Servers()
    git.push("services: {}")
    swarm.control.followed = FollowedStacks(swarm.operations, git, swarm.control.followers, lambda _: False)
    write(tmp_path, SHOP)
    swarm.work()
    assert flota(*DEPLOY.split()).status == 0
    # The deploy may end before the rollout is stored. Without one, the command judges the tasks itself, and a return to
    # the running version would succeed.
    swarm.until(lambda: swarm.cluster.store.rollouts.get(swarm.cluster.service("shop_web").id) is not None)
    arguments, *earlier = WAITS[request.param]
    if earlier == [CANARY]:
        assert flota(*earlier.pop().split()).status == 0
        swarm.until(lambda: swarm.cluster.service("shop_web").gate.stage == Gate.STAGE_CANARY)
    swarm.stop_work()
    swarm.run(swarm.cluster.add_node("w1"))
    node = copy.deepcopy(swarm.cluster.node("w1"))
    node.description.can_reboot, node.description.boot_id = True, "first"
    swarm.run(swarm.cluster.put(node))
    monkeypatch.setenv("VERSION", "2")
    for line in earlier:
        flota(*line.split())
    return request.param, [*request.param.split(), *arguments.split()]


@contextmanager
def closed_output():
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "w") as out, open(os.dup(writer), "w") as err, pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "stdout", out)
        patch.setattr(sys, "stderr", err)
        yield


def interrupt_soon(monkeypatch):
    run = asyncio.run

    async def interrupted(command):
        asyncio.get_running_loop().call_later(0.4, signal.raise_signal, signal.SIGINT)
        await command

    monkeypatch.setattr(asyncio, "run", lambda command: run(interrupted(command)))


def test_the_table_has_every_waiting_command():
    options = {"detach", "stall_timeout", "limit", "wait"}
    found = {" ".join(path) for path, command in ALL.items() if options & {option.name for option in command.params}}
    assert found <= {*WAITS, *NODE_WAITS, *STREAMS}


@pytest.mark.slow
@pytest.mark.parametrize("cut", ["closed output", "SIGINT"])
def test_a_cut_wait_is_no_success(waiting, cut, flota, monkeypatch):
    name, argv = waiting
    if cut == "SIGINT":
        interrupt_soon(monkeypatch)
        ran = flota(*argv)
        assert ran.status == 130, ran
    elif name in WITHOUT_OWN_TIMEOUT:
        interrupt_soon(monkeypatch)
        with closed_output():
            assert main(argv) == 130
    else:
        with closed_output():
            assert main([*name.split(), "--timeout", "100ms", *argv[len(name.split()) :]]) == 1


def wait_in(target, monkeypatch, seconds):
    """Replace a node's work with some that prints to both streams, takes `seconds`, and fails."""

    async def work(*args, **kwargs):
        for stream in (sys.stderr, sys.stdout):
            print("working", file=stream, flush=True)
        await asyncio.sleep(seconds)
        raise CommandFailed("the work has failed", 7)

    monkeypatch.setattr(target, SimpleNamespace(HandOver=work) if target.endswith(".agent") else work)


@pytest.mark.parametrize(
    ("name", "arguments", "target", "status"),
    [(name, *row, status) for table, status in ((NODE_WAITS, 7), (STREAMS, 141)) for name, row in table.items()],
)
def test_a_cut_wait_for_a_node_is_no_success(swarm, flota, monkeypatch, name, arguments, target, status):
    argv = [*name.split(), *arguments.split()]
    wait_in(target, monkeypatch, 0)
    with closed_output():
        assert main(argv) == status
    wait_in(target, monkeypatch, 3600)
    interrupt_soon(monkeypatch)
    assert flota(*argv).status == 130


def test_followed_logs_end_with_success_when_their_output_is_closed(swarm, flota, monkeypatch):
    flota("service", "create", "-d", "--name", "web", "web")
    wait_in("flota.cli.commands.service_logs.show_logs", monkeypatch, 3600)
    with closed_output():
        assert main(["service", "logs", "-f", "web"]) == 0


def test_a_closed_output_does_not_fail_or_shorten_a_command(working, flota):
    with closed_output():
        for name in ("a", "b"):
            assert main(["service", "create", "--name", name, "--update-monitor", "1ms", "web"]) == 0
        assert main(["service", "ls"]) == 0
        assert main(["service", "rm", "a", "b"]) == 0
        assert main(["service", "ls", "--no-such-flag"]) == 125
    assert not list(working.cluster.store.services)


@pytest.mark.slow
@pytest.mark.parametrize("redirection", ["<&-", ">&-", "2>&-"])
def test_a_command_runs_without_a_standard_stream(swarm, redirection):
    command = [sys.executable, "-m", "flota.cli", "-H", swarm.host, "exec", "-it", "nope", "true"]
    ran = subprocess.run(["sh", "-c", f'"$@" {redirection}', "sh", *command], input="", capture_output=True, text=True)
    assert ran.returncode != 0
    assert ran.stderr == "" if redirection == "2>&-" else "terminal" in ran.stderr
