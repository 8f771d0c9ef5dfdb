"""A client draws the same conclusions from a failed call, however its error is worded."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest
from grpc import StatusCode
from grpc.aio import AioRpcError, Metadata
from ruamel.yaml import YAML

from flota.cli.commands.migrate import _first_refusal
from flota.client.session import connect, failure_of
from flota.docker_api.endpoints.build import _next
from flota.docker_api.migration import Step
from flota.manager.access.permissions import needs_role, not_own
from flota.rpc.auth.callers import Caller
from flota.rpc.errors import FailedPrecondition, NotFound, ResourceExhausted, error_from
from flota.rpc.trailers import forwarded_trailers, trailers_of
from flota.specs.dockerfile.parser import DockerfileError, parse
from flota.specs.messages.error_reasons import Reason
from flota.terminal.next_steps import with_next_step
from flota.terminal.output.objects import print_object
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.specs_pb2 import NetworkSpec
from flota.v1.users_pb2 import UserRole
from flota.worker.building.builder import _failure
from flota.worker.building.executor import _failing
from flota.worker.building.run_step import ExitStatus

# A command line, and the end of its error.
MISTAKES = """
service create --name web busybox | . Choose another name, or use: flota service update web
secret create key value | . Choose another name, or remove it first: flota secret rm key
service create -p 8080:80 busybox | . Publish another port; those in use: flota service ls
service create --network nope busybox | . To create it: flota network create nope
service create --network nett busybox | 'net'?
user rm nope | . To list them: flota user ls
secret rm key | . To detach it: flota service update --secret-rm key web
network rm net | . To detach it: flota service update --network-rm net web
node rm w1 | flota node rm --force w1
node rm m1 | . That is: flota node demote m1
node demote m1 | . Make another manager first: flota node promote NODE
"""
BEN = Caller(Kind.CALLER_USER, user="ben", user_role=UserRole.USER_ROLE_OPERATOR, stacks=frozenset({"shop"}))


@pytest.fixture
def reworded(monkeypatch):
    """Take the words from every failed call that this process receives."""
    monkeypatch.setattr(AioRpcError, "details", lambda error: "garbled")


def received(error):
    return AioRpcError(error.code, Metadata(), Metadata(*trailers_of(error)), str(error))


@pytest.mark.usefixtures("reworded")
def test_a_mistake_gets_its_next_step(swarm, flota, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("value").write_text("x")
    swarm.run(swarm.cluster.add_node("w1"))
    flota("secret", "create", "key", "value")
    flota("network", "create", "net")
    flota("service", "create", "-d", "--name=web", "--publish=8080:80", "--secret=key", "--network=net", "busybox")
    endings = dict(row.split(" | ") for row in MISTAKES.strip().splitlines())
    errors = {command: flota(*command.split()).err.strip() for command in endings}
    assert {command: error for command, error in errors.items() if not error.endswith(endings[command])} == {}


@pytest.mark.usefixtures("reworded")
@pytest.mark.parametrize(
    ("error", "step"),
    [
        (needs_role(BEN, "a node's removal"), "Ask an admin to do it, or for that role"),
        (not_own(BEN, "the service web", "blog"), "Ask an admin to do it, or for access"),
        (NotFound.of("context", "x"), ""),
        (FailedPrecondition("the swarm is locked"), ""),
    ],
)
def test_only_a_known_reason_gets_a_step(error, step):
    line = "flota: " + failure_of(received(error), "unix:///unused").diagnostic
    assert with_next_step(line, "service rm").partition(". ")[2] == step


def test_the_text_of_an_error_can_be_written_as_yaml(capsys):
    text = str(failure_of(received(NotFound.of("service", "web")), "unix:///unused"))
    print_object({"Error": text}, "yaml")
    assert YAML(typ="safe").load(capsys.readouterr().out) == {"Error": text}
    assert type(text) is str


def test_a_node_that_forwards_an_error_keeps_its_names_unless_they_are_too_long():
    for name, names in (("café", {"kind": "user", "name": "café"}), ("x" * 1000, {})):
        call = received(NotFound.of("user", name))
        forwarded = AioRpcError(call.code(), Metadata(), Metadata(*forwarded_trailers(call)), "garbled")
        assert error_from(forwarded).names == names


@pytest.mark.usefixtures("reworded")
def test_a_migration_finds_the_object_that_the_leader_refuses(swarm, flota):
    flota("network", "create", "taken")
    steps = [Step("network", name, NetworkSpec(annotations={"name": name})) for name in ("free", "taken", "last")]

    async def refusal():
        async with connect(swarm.host) as session:
            return await _first_refusal(session, SimpleNamespace(steps=steps))

    assert asyncio.run(refusal())[0] is steps[1]


@pytest.mark.usefixtures("reworded")
@pytest.mark.parametrize("cause", [ExitStatus(7), ValueError("no such user")], ids=["exit status", "another cause"])
def test_only_a_failed_command_of_a_build_gets_dockers_words(cause):
    [run] = parse("FROM busybox\nRUN exit 7\n").stages[0].instructions
    with pytest.raises(DockerfileError) as failed, _failing(run):
        raise cause

    async def messages():
        yield "a step"
        raise received(_failure(failed.value))

    async def read():
        stream = messages()
        while await _next(stream):
            pass

    with pytest.raises((FailedPrecondition, AioRpcError)) as caught:
        asyncio.run(read())
    has_words = str(caught.value).endswith("\nThe command '/bin/sh -c exit 7' returned a non-zero code: 7")
    assert has_words == isinstance(cause, ExitStatus)


def test_a_full_disk_keeps_its_reason_in_the_error_of_a_build():
    [run] = parse("FROM busybox\nRUN true\n").stages[0].instructions
    for reason in (Reason.DISK_FULL, None):
        with pytest.raises(ResourceExhausted, match="line 2") as failed, _failing(run):
            raise ResourceExhausted("garbled", reason=reason)
        assert failed.value.reason is reason


@pytest.mark.usefixtures("reworded")
def test_a_refused_deploy_gets_its_next_step(swarm, flota, tmp_path, monkeypatch):
    async def refuse(op, *_):
        raise not_own(BEN, "the service web", "blog")

    monkeypatch.setattr("flota.manager.controllers.stacks.admission.first_refusal", refuse)
    (tmp_path / "c.yml").write_text("services: {web: {image: busybox}}")
    done = flota("stack", "deploy", "-d", "-c", str(tmp_path / "c.yml"), "blog")
    assert done.err == "flota: garbled. Ask an admin to do it, or for access\n"


def test_a_daemon_that_lacks_a_call_is_named_in_one_line():
    error = AioRpcError(StatusCode.UNIMPLEMENTED, Metadata(), Metadata(), "Method not found!")
    assert str(failure_of(error, "unix:///unused")).endswith("does not know the request: it is older than this command")
