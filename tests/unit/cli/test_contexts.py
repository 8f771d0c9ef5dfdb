"""Remote access through contexts, against a manager's real TLS port on loopback."""

import asyncio
import datetime
import errno
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from copy import deepcopy
from dataclasses import dataclass
from pathlib import Path

import grpc
import pytest

from flota.cli.swarm.all_nodes import ask_all
from flota.client.connection import contexts, credentials
from flota.client.connection.targets import target_of
from flota.client.errors import Forbidden, Refused
from flota.client.session import connect
from flota.manager.access.trust import ClusterTrust
from flota.manager.access.users import Users
from flota.manager.ca import rotation
from flota.manager.ca.certificates import Signer
from flota.rpc.auth.identity import Identity
from flota.rpc.auth.key_requests import create_request, request_for
from flota.rpc.errors import PermissionDenied, Unavailable
from flota.rpc.servers import node_server
from flota.rpc.staleness import mark_stale
from flota.terminal.output.tasks import print_tasks
from flota.v1 import control_pb2_grpc, users_pb2_grpc
from flota.v1.control_pb2 import GetClusterRequest, GetClusterResponse, ListNetworksResponse
from flota.v1.specs_pb2 import CaConfig
from flota.v1.types_pb2 import NodeRole, TaskState
from flota.v1.users_pb2 import RenewCertificateRequest
from tests.addresses import free_address
from tests.unit.cli.conftest import Flota, Ran
from tests.unit.cli.daemon import Daemon

DAY = datetime.timedelta(days=1)


def now():
    return datetime.datetime.now(datetime.UTC)


@dataclass
class Port:
    daemon: Daemon
    directory: Path
    address: str

    @property
    def cluster(self):
        return self.daemon.cluster.store.cluster

    def certify(self):
        request, key = create_request()
        root, own = self.cluster.root_ca, self.daemon.cluster.own_id
        certificate = Signer.of(root).sign(request, own, NodeRole.NODE_ROLE_MANAGER, self.cluster.id)
        Identity.store(self.directory, certificate, key, root.certificate)

    def rotate(self):
        cluster = deepcopy(self.cluster)
        rotation.begin(cluster.root_ca, CaConfig(), now())
        rotation.finish(cluster.root_ca)
        self.daemon.run(self.daemon.cluster.put(cluster))
        self.certify()

    def sign(self, root, csr, user, life, at):
        return Signer.of(root).sign_user(csr, user, self.cluster.id, life, at, self.cluster.users[user].serial)[0]


@pytest.fixture
def port(swarm: Daemon, flota: Flota, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Port]:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    port = Port(swarm, tmp_path / "identity", free_address())
    port.certify()

    async def start():
        trust = ClusterTrust(swarm.cluster.store, port.cluster.root_ca.certificate)
        server = node_server(Identity(port.directory), trust, port.address)
        control_pb2_grpc.add_ControlServicer_to_server(swarm.control, server)
        users_pb2_grpc.add_UsersServicer_to_server(Users(swarm.cluster.store, managers=lambda: [port.address]), server)
        await server.start()
        return server

    server = swarm.run(start())
    yield port
    swarm.run(server.stop(0))


def invited(flota, port, name="ann", *flags):
    done = flota("user", "invite", name, *(flags or ("--role", "operator")), "--manager", port.address)
    assert (done.status, len(done.lines)) == (0, 1), done.err
    return done.lines[0]


def joined(flota, port, name="ann"):
    done = flota("context", "add", name, invited(flota, port, name))
    assert done.status == 0, done.err
    return contexts.load(name).directory


def role_of(flota, context):
    done = flota("-c", context, "whoami", "--format", "{{.User}} {{.Role}} {{.Stacks}}")
    return (done.out + done.err).strip()


def test_an_invitation_is_single_use_and_works_despite_a_dead_manager(flota: Flota, port: Port, monkeypatch) -> None:
    line = invited(flota, port)
    assert line.partition("@")[0][-25:].encode() not in port.cluster.SerializeToString()
    assert flota("user", "ls", "--format", "{{.Expires}}").lines == ["invited"]
    added = flota("context", "add", "--use", "prod", line, f"tcp://{free_address()}")
    assert (added.status, added.out) == (0, "prod\n"), added.err
    assert (contexts.load("prod").directory / "key.pem").stat().st_mode & 0o777 == 0o600
    monkeypatch.setattr("flota.client.users.invitations._TIMEOUT", 1.0)
    again = flota("context", "add", "second", line)
    assert again.status == 1
    assert "it was used, withdrawn or has expired" in again.err
    monkeypatch.delenv("FLOTA_HOST")
    assert flota("context", "ls", "--format", "{{.Name}} {{.Current}}").lines == ["default false", "prod true"]
    assert flota("whoami", "--format", "{{.User}} {{.Context}}").lines == ["ann prod"]
    assert flota("context", "use", "prdo").err == "flota: no such context: prdo; did you mean 'prod'?\n"
    assert "context prod is in use" in flota("context", "rm", "prod").err
    assert flota("context", "rm", "--force", "prod").status == 0
    assert contexts.current() == "default"


def test_a_partitioned_manager_is_the_last_resort(flota: Flota, port: Port, monkeypatch) -> None:
    knows_user = True

    class CutOff(control_pb2_grpc.ControlServicer):
        async def GetCluster(self, request, context):
            if not knows_user:
                raise PermissionDenied("user ann was removed")
            mark_stale("no leader")
            return GetClusterResponse()

        async def ListNetworks(self, request, context):
            mark_stale("no leader")
            return ListNetworksResponse()

    class CutOffUsers(users_pb2_grpc.UsersServicer):
        async def AcceptInvitation(self, request, context):
            raise Unavailable("no quorum")

        GetCaller = AcceptInvitation

    async def start():
        trust = ClusterTrust(port.daemon.cluster.store, port.cluster.root_ca.certificate)
        server = node_server(Identity(port.directory), trust, cut_off)
        control_pb2_grpc.add_ControlServicer_to_server(CutOff(), server)
        users_pb2_grpc.add_UsersServicer_to_server(CutOffUsers(), server)
        await server.start()
        return server

    cut_off = free_address()
    server = port.daemon.run(start())
    try:
        line = invited(flota, port)
        assert flota("context", "add", "ann", line, f"tcp://{cut_off}").status == 0
        contexts.save(contexts.Context("ann", (f"tcp://{cut_off}", f"tcp://{port.address}")))
        assert flota("-c", "ann", "network", "ls", "-q") == flota("network", "ls", "-q") != Ran(0, "", "")
        contexts.save(contexts.Context("ann", (f"tcp://{cut_off}", f"tcp://{free_address()}")))
        assert flota("-c", "ann", "network", "ls", "-q") == Ran(0, "", "flota: warning: this may be old: no leader\n")
        knows_user = False
        contexts.save(contexts.Context("ann", (f"tcp://{cut_off}", f"tcp://{port.address}")))
        assert flota("-c", "ann", "network", "ls", "-q") == flota("network", "ls", "-q")
        # Only a manager with a leader can refuse an invitation, so the error here is the lost quorum.
        monkeypatch.setattr("flota.client.users.invitations._TIMEOUT", 1.0)
        start_of = invited(flota, port, "ben").partition("@")[0]
        assert "no quorum" in flota("context", "add", "ben", f"{start_of}@{cut_off},{free_address()}").err
    finally:
        port.daemon.run(server.stop(0))


def test_an_invitation_expires_and_authorizes_no_other_call(flota: Flota, port: Port) -> None:
    from flota.client.users.invitations import Invitation
    from flota.rpc.auth.tokens import JoinToken, joiner_certificate
    from flota.rpc.channels import join_channel
    from flota.v1.control_pb2 import GetJoinTokensRequest

    line = invited(flota, port)

    async def ask():
        token = JoinToken(*Invitation.parse(line)[:2])
        async with join_channel(port.cluster.root_ca.certificate, *joiner_certificate(token), port.address) as channel:
            await control_pb2_grpc.ControlStub(channel).GetJoinTokens(GetJoinTokensRequest())

    with pytest.raises(grpc.aio.AioRpcError, match="invited may not call"):
        asyncio.run(ask())
    for _ in range(2):
        cluster = deepcopy(port.cluster)
        cluster.users["ann"].invitation.expires_at.seconds -= 3601
        port.daemon.run(port.daemon.cluster.put(cluster))
        assert "the invitation has expired" in flota("context", "add", "prod", line).err
        line = invited(flota, port)
    assert flota("context", "add", "prod", line[:40]).status == 125
    assert contexts.names() == []
    assert flota("context", "add", "prod", line).status == 0


def test_permission_changes_apply_without_a_new_certificate(flota: Flota, port: Port) -> None:
    joined(flota, port)
    assert "may change all stacks already" in flota("user", "update", "ann", "--stack-add", "shop").err
    assert flota("user", "update", "ann", "--stack", "shop").status == 0
    assert flota("user", "update", "ann", "--stack-add", "blog").status == 0
    assert role_of(flota, "ann") == "ann operator [blog shop]"
    assert "no stack left" in flota("user", "update", "ann", "--stack-rm", "blog", "--stack-rm", "shop").err
    assert "needs the role admin" in flota("-c", "ann", "user", "update", "ann", "--role", "admin").err
    assert "exists with other rights" in flota("user", "invite", "ann", "--role", "admin").err
    assert flota("user", "update", "ann", "--role", "viewer").status == 0
    assert role_of(flota, "ann") == "ann viewer []"
    assert "ann may change all stacks" in flota("user", "update", "ann", "--role", "operator").err
    flota("user", "rm", "ann")
    invited(flota, port)
    assert "user ann was removed" in role_of(flota, "ann")


def test_a_certificate_is_renewed_on_use_but_not_after_expiry(flota: Flota, port: Port) -> None:
    place = joined(flota, port)
    file, csr, serial = (
        place / "cert.pem",
        request_for((place / "key.pem").read_bytes()),
        port.cluster.users["ann"].serial,
    )
    for age, is_renewed in ((20, False), (40, True)):
        file.write_bytes(old := port.sign(port.cluster.root_ca, csr, "ann", 90 * DAY, now() - age * DAY))
        assert flota("-c", "ann", "service", "ls").status == 0
        assert (file.read_bytes() != old) == is_renewed
    assert role_of(flota, "ann") == "ann operator []"
    assert port.cluster.users["ann"].serial == serial, "schedules and webhooks stay the user's"
    file.write_bytes(port.sign(port.cluster.root_ca, csr, "ann", 90 * DAY, now() - 91 * DAY))
    assert "flota: your certificate ended " in role_of(flota, "ann")


def test_a_failing_command_still_renews_the_certificate_and_keeps_file_modes(flota: Flota, port: Port) -> None:
    file = joined(flota, port) / "cert.pem"
    file.chmod(0o640)
    before = file.read_bytes()
    port.rotate()
    assert flota("-c", "ann", "service", "ls", "--filter", "wrong=1").status == 125
    assert file.read_bytes() != before
    assert file.stat().st_mode & 0o777 == 0o640


def test_a_failed_renewal_is_a_warning(flota: Flota, port: Port, monkeypatch) -> None:
    def full(path, data):
        raise OSError(errno.ENOSPC, "No space left on device")

    joined(flota, port)
    port.rotate()
    monkeypatch.setattr(contexts, "replace_file", full)
    done = flota("-c", "ann", "service", "ls")
    assert (done.status, "due for renewal, which failed: [Errno 28] No space" in done.err) == (0, True)


def test_commands_for_machines_check_the_role_before_any_ssh(flota: Flota, port: Port, monkeypatch) -> None:
    joined(flota, port)
    monkeypatch.setenv("PATH", "")
    for *words, why in (
        ("node", "add", "root@w1.invalid", "user ann is operator: node add needs the role admin"),
        ("node", "rm", "--uninstall", "--force", "m1", "user ann is operator: node rm needs the role admin"),
        ("upgrade", "run it on a manager, or over SSH"),
    ):
        done = flota("-c", "ann", *words)
        assert (done.status, why in done.err) == (1, True), done.err
    flota("user", "update", "ann", "--role", "admin")
    assert "cannot run ssh" in flota("-c", "ann", "node", "add", "root@w1.invalid").err


@pytest.mark.parametrize("command", ["update ann --role viewer", "rm ann"])
def test_only_admins_who_give_up_their_own_role_are_warned(flota: Flota, port: Port, command: str) -> None:
    joined(flota, port)
    flota("user", "update", "ann", "--role", "admin")
    flota("user", "invite", "ben", "--role", "admin")
    assert not flota("-c", "ann", "user", "rm", "ben").err
    assert "no other user is an admin" in flota("-c", "ann", "user", *command.split()).err


def test_a_certificate_with_an_explicit_expiry_is_not_renewed(flota: Flota, port: Port, tmp_path: Path) -> None:
    flota("user", "create", "guest", str(tmp_path / "guest"), "--role", "viewer", "--expires", "3h")
    flota("context", "add", "guest", "--cert-path", str(tmp_path / "guest"), f"tcp://{port.address}")
    place = contexts.load("guest").directory
    csr = request_for((place / "key.pem").read_bytes())
    (place / "cert.pem").write_bytes(old := port.sign(port.cluster.root_ca, csr, "guest", DAY / 8, now() - DAY / 12))
    done = flota("-c", "guest", "service", "ls")
    assert (done.status, "UTC: replace it" in done.err, (place / "cert.pem").read_bytes()) == (0, True, old)

    async def renew():
        async with connect(target_of(context="guest")) as session:
            await session.users.RenewCertificate(RenewCertificateRequest(csr=csr))

    with pytest.raises(Refused, match="fixed end"):
        asyncio.run(renew())
    assert flota("context", "add", "again", invited(flota, port, "guest", "--expires", "1h")).status == 0
    asyncio.run(renew())


def test_users_survive_ca_rotations_but_new_certificates_from_the_old_root_are_refused(
    flota: Flota, port: Port, tmp_path: Path
) -> None:
    joined(flota, port)
    former = deepcopy(port.cluster.root_ca)
    port.rotate()
    assert role_of(flota, "ann") == "ann operator []"
    csr, key = create_request()
    forged = credentials.Credentials(former.certificate, port.sign(former, csr, "ann", DAY, now()), key)
    contexts.save(contexts.Context("forged", (f"tcp://{port.address}",)), forged.files)
    assert "of a root that this cluster has replaced" in role_of(flota, "forged")
    port.rotate()
    assert role_of(flota, "ann") == "ann operator []"


def test_a_long_running_command_survives_ca_rotations(flota: Flota, port: Port, monkeypatch) -> None:
    joined(flota, port)
    monkeypatch.setattr("flota.client.session._RENEWAL_PAUSE", 0.01)

    async def work() -> None:
        async with asyncio.timeout(60), connect(target_of(context="ann")) as session:
            for _ in range(3):
                await session.renew()
                before = session.credentials.certificate
                await asyncio.to_thread(port.rotate)
                while session.credentials.certificate == before:  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
            await session.control.GetCluster(GetClusterRequest())

    asyncio.run(work())


def test_a_rotation_does_not_lock_its_admin_out(flota: Flota, port: Port, monkeypatch) -> None:
    assert flota("context", "add", "ann", invited(flota, port, "ann", "--role", "admin")).status == 0
    [value] = flota("user", "create", "ci", "--role", "admin", "--ci", "--manager", port.address).lines
    port.rotate()
    monkeypatch.delenv("FLOTA_HOST")
    monkeypatch.setenv("FLOTA_CREDENTIALS", value)
    done = flota("swarm", "ca", "--rotate", "--detach")
    assert (done.status, "would lock you out" in done.err, port.cluster.spec.ca.force_rotate) == (1, True, 0)
    done = flota("-c", "ann", "swarm", "ca", "--rotate", "--detach")
    assert (done.status, done.out, "make a new backup" in done.err) == (0, "", True)
    assert port.cluster.spec.ca.force_rotate == 1


def test_a_failed_handshake_is_one_line(flota: Flota, port: Port) -> None:
    joined(flota, port)
    port.rotate()
    port.rotate()
    command = [sys.executable, "-m", "flota.cli", "-c", "ann", "service", "ls"]
    [line] = subprocess.run(command, capture_output=True, text=True, check=False).stderr.splitlines()
    assert "root was replaced twice" in line


def test_flota_credentials_alone_authenticates_a_ci_job(flota: Flota, port: Port, monkeypatch, tmp_path: Path) -> None:
    [value] = flota("user", "create", "ci", "--role", "operator", "--ci", "--manager", port.address).lines
    assert port.cluster.users["ci"].expires_at.ToDatetime(datetime.UTC) > now() + 364 * DAY
    monkeypatch.delenv("FLOTA_HOST")
    monkeypatch.setenv("FLOTA_CREDENTIALS", value)
    port.rotate()
    done = flota("whoami", "--format", "{{.User}}")
    assert done.lines == ["ci"]
    assert "was issued by a replaced root" in done.err
    assert not (tmp_path / "config").exists()
    monkeypatch.setenv(
        "FLOTA_CREDENTIALS", flota("-H", port.daemon.host, "user", "credentials", "ci", "--manager", port.address).out
    )
    assert flota("whoami", "--format", "{{.User}}") == Ran(0, "ci\n", "")
    monkeypatch.setenv("FLOTA_CREDENTIALS", value[:-20])
    cut = flota("whoami")
    assert (cut.status, value[20:40] in cut.err) == (125, False)


def test_credentials_that_name_only_former_managers_say_so(flota: Flota, port: Port, monkeypatch) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        former = f"127.0.0.1:{closed.getsockname()[1]}"
        [value] = flota("user", "create", "ci", "--role", "viewer", "--ci", "--manager", former).lines
        monkeypatch.delenv("FLOTA_HOST")
        monkeypatch.setenv("FLOTA_CREDENTIALS", value)
        assert "names only former managers" in flota("whoami").err
    monkeypatch.setenv("FLOTA_HOST", f"tcp://{port.address}")
    assert flota("whoami", "--format", "{{.User}}").lines == ["ci"]


def test_commands_work_remotely_or_explain_that_they_need_a_node(flota: Flota, port: Port, tmp_path: Path) -> None:
    flota("user", "create", "ann", str(tmp_path / "ann"), "--role", "admin")
    assert flota("context", "add", "prod", "--cert-path", str(tmp_path / "ann"), f"tcp://{port.address}").status == 0
    assert flota("-c", "prod", "info", "--format", "{{.Name}} {{.Swarm.Nodes}}").lines == ["m1 1"]
    assert flota("-c", "prod", "version").status == 0
    assert flota("-c", "prod", "volume", "inspect", "data").err.count("no such volume: data") == 1
    for command, way in {
        "swarm leave --force": "flota -H ssh://NODE",
        "image tag a b": "flota -H ssh://NODE",
        "volume create data": "--node",
        "volume prune -f": "--node",
        "image prune -f": "--node",
        "node ps": "name a node",
        "node handover": "flota -H ssh://NODE",
        "volume ls --node m7": "no such node: m7",
        f"backup create {tmp_path}/backup": "flota -H ssh://MANAGER",
    }.items():
        done = flota("-c", "prod", *command.split())
        assert (done.status, way in done.err) == (1, True), done.err


def test_an_insufficient_role_is_reported_once_for_all_nodes(swarm: Daemon) -> None:
    swarm.run(swarm.cluster.add_node("w1"))

    async def refuse(node_id):
        raise grpc.aio.AioRpcError(grpc.StatusCode.PERMISSION_DENIED, None, None, "needs the role operator")

    async def ask():
        async with connect(swarm.host) as session:
            await ask_all(session, refuse)

    with pytest.raises(Forbidden, match=r"^Error response from daemon: needs the role operator$"):
        asyncio.run(ask())


@pytest.mark.slow
def test_a_remote_command_needs_no_linux_specific_modules(flota: Flota, port: Port) -> None:
    joined(flota, port)
    code = """
import ctypes, os, select, socket, sys
for module, names in (
    (os, "pidfd_open setns unshare memfd_create eventfd splice sched_getaffinity getxattr O_PATH O_TMPFILE pipe2"),
    (select, "epoll"), (socket, "AF_NETLINK AF_PACKET SO_PEERCRED"), (ctypes, "CDLL"),
):
    for name in names.split():
        vars(module).pop(name, None)
sys.modules.pop("selectors", None)
import pkgutil, flota.cli, flota.client
for package in (flota.client, flota.cli):
    for found in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
        if not found.name.endswith("__main__"):
            __import__(found.name)
from flota.cli.main import main
assert main(["-c", "ann", "status"]) == 0
packages = ("flota.worker", "flota.overlay", "flota.node", "flota.reverse_proxy", "flota.lab", "asyncinotify")
assert not [name for name in sys.modules if name.startswith(packages)], sorted(sys.modules)
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-3000:]


@pytest.mark.parametrize("host", ["ssh://-oProxyCommand=x", "ssh://a b", "tcp://a,ssh://b", "tcp://a:70000", "tcp://"])
def test_invalid_hosts_are_refused(flota: Flota, host: str) -> None:
    done = flota("-H", host, "node", "ls")
    assert (done.status, done.err.count("\n")) == (125, 1)


def test_status_lists_problems(swarm: Daemon, flota: Flota) -> None:
    assert flota("status").lines[-1].endswith("Nothing needs attention.")
    flota("service", "create", "-d", "--name", "web", "--notify", "off", "busybox")
    swarm.run(swarm.cluster.add_task("web", 1, "m1", TaskState.TASK_STATE_FAILED, error="exit code 3"))
    done = flota("status")
    assert "Services   1, with 0 of 1 tasks running" in done.lines
    assert "service web has 0 of 1 replicas: exit code 3  → flota service ps web\n" in done.out


def test_status_advises_against_two_managers(swarm: Daemon, flota: Flota) -> None:
    swarm.run(swarm.cluster.add_node("m2", NodeRole.NODE_ROLE_MANAGER))
    lines = flota("status").lines
    assert lines[-1].startswith("i advice manager-count: the swarm has two managers")
    assert lines[-4].endswith("Nothing needs attention.")


def test_a_mistyped_name_gets_a_suggestion(swarm: Daemon, flota: Flota) -> None:
    flota("service", "create", "-d", "--name", "shop_web", "--label", "com.docker.stack.namespace=shop", "busybox")
    flota("user", "invite", "anna", "--role", "viewer")
    for command, near in {
        "service ps shop_wbe": "shop_web",
        "service rm web": "shop_web",
        "service scale web=2": "shop_web",
        "service logs shopweb": "shop_web",
        "logs shpo": "shop",
        "stack ps shpo": "shop",
        "stack rm shpo": "shop",
        "user rm ana": "anna",
        "service create --network ingres busybox": "ingress",
        "node inspect M1": "m1",
        "network inspect ingres": "ingress",
    }.items():
        assert flota(*command.split()).err.endswith(f"; did you mean '{near}'?\n"), command
    assert flota("service", "ps", "zzz").err == "flota: no such service: zzz. To list them: flota service ls\n"


def test_logs_takes_a_service_a_stack_or_a_task(swarm: Daemon, flota: Flota) -> None:
    for name in ("shop_web", "shop_db"):
        flota("service", "create", "-d", "--name", name, "--label", "com.docker.stack.namespace=shop", "busybox")
    task = swarm.run(swarm.cluster.add_task("shop_web", 1, "m1"))
    assert [flota("logs", name).status for name in ("shop_web", "shop", "shop_web.1")] == [0, 0, 0]
    asked = [(len(one.selector.service_ids), list(one.selector.task_ids)) for one in swarm.logs.requests]
    assert asked == [(1, []), (2, []), (0, [task.id])]


def test_a_stack_is_found_although_ids_begin_with_its_name(swarm: Daemon, flota: Flota) -> None:
    flota("service", "create", "-d", "--name", "a_web", "--label", "com.docker.stack.namespace=a", "busybox")
    for letter in "bc":
        task = deepcopy(swarm.run(swarm.cluster.add_task("a_web", 1, "m1")))
        task.id = "a" + letter * 24
        task.ClearField("meta")
        swarm.run(swarm.cluster.store.update(lambda tx, task=task: tx.create(task)))
    assert flota("logs", "a").status == 0


def test_the_replacement_of_a_crashed_task_is_shown_as_restarting(working: Daemon, flota: Flota, capfd) -> None:
    from flota.client.text.summaries import waiting_note
    from flota.specs.rollout.slots import state_word

    flota("service", "create", "-d", "--name", "bad", "--restart-delay", "1h", "crash")

    def waiting():
        tasks = working.cluster.store.tasks
        return [one for one in tasks if one.restarts.attempts and one.status.state == TaskState.TASK_STATE_READY]

    working.until(lambda: bool(waiting()))
    for command in (("service", "ps", "bad"), ("task", "ls"), ("service", "explain", "bad")):
        assert "restarting" in (shown := flota(*command).out.lower())
        assert not {"ready", "prepared"} & set(shown.split())
    assert "Restarting in 3" in flota("service", "ps", "bad").out
    for_scripts = flota("service", "ps", "--format", "{{.DesiredState}}/{{.CurrentState}}", "bad").out
    assert for_scripts.startswith("Ready/Ready ")
    assert "(" not in for_scripts
    assert state_word(waiting()[0]) == "restarting"
    assert "failed" in waiting_note(waiting()[0])
    early = deepcopy(waiting()[0])
    early.status.state = TaskState.TASK_STATE_PREPARING
    print_tasks([early], {})
    assert re.search(r"Restart +Preparing", capfd.readouterr().out)
