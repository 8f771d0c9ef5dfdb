"""The flags and the preconditions of `stack deploy --take-over`. None of these cases reaches a Docker."""

from dataclasses import replace

import pytest

from flota.admin.take_over import command, docker
from flota.admin.take_over.journal import FormerState, Journal, Phase
from flota.client.errors import NotConverged
from flota.specs.findings import PORT_HELD_BY_DOCKER, Finding, grouped
from flota.specs.networks.port_conflicts import is_held_by_one_docker
from flota.terminal.failures import CommandFailed
from flota.v1.objects_pb2 import Node
from flota.v1.types_pb2 import PortConfig
from tests.unit.admin.take_over.projects import DB, facts


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--yes", "--yes goes with --take-over"),
        ("--take-over --detach", "cannot be combined with --detach"),
        ("--take-over --dry-run --format json", "cannot be combined with --format"),
    ],
)
def test_flags_that_contradict_each_other_are_refused(swarm, flota, flags, message):
    result = flota("stack", "deploy", *flags.split(), "shop")
    assert message in result.err


@pytest.mark.parametrize(("host", "message"), [("ssh://old", "needs this machine's Docker"), ("", "does not answer")])
async def test_a_docker_that_is_remote_or_absent_is_one_clear_line(monkeypatch, tmp_path, host, message):
    monkeypatch.setattr(docker, "_DEFAULT_SOCKET", str(tmp_path / "none.sock"))
    monkeypatch.setenv("DOCKER_HOST", host)
    with pytest.raises(CommandFailed, match=message):
        async with docker.connect_docker():
            pass


def test_an_error_keeps_the_parts_of_a_failure():
    error = NotConverged(["web crashes", "See flota service ps web"], log=["flota is not set"])
    assert (error.diagnostic.text, error.log) == ("web crashes", ["flota is not set"])
    assert str(error).splitlines()[2:] == ["  flota is not set", "See flota service ps web"]
    assert str(NotConverged("web was removed")) == "web was removed"


def test_only_resolved_findings_are_omitted(capsys):
    resolved = [Finding("port", service=name, code=PORT_HELD_BY_DOCKER).to_message() for name in "abc"]
    printer = command._Printer(quiet=True)
    for finding in (*grouped(map(Finding.from_message, resolved)), "service dockerd is privileged"):
        printer.warn(finding)
    [line] = capsys.readouterr().err.splitlines()
    assert "dockerd is privileged" in line


@pytest.mark.parametrize(
    ("programs", "is_resolved"),
    [(["docker-proxy"], True), (["nginx"], False), (["dockerd", "nginx"], False), (["dockerd", "dockerd"], False)],
)
def test_a_port_that_another_node_or_program_holds_is_not_resolved(programs, is_resolved):
    listeners = [{"port": 80, "program": program} for program in programs]
    nodes = [Node(id=str(number), description={"listeners": [one]}) for number, one in enumerate(listeners)]
    assert is_held_by_one_docker(PortConfig(published_port=80), nodes) == is_resolved


@pytest.mark.parametrize("started_at", ["then", "later"])
def test_a_repeated_take_over_offers_to_free_dockers_volumes_only_if_docker_has_not_run(capsys, started_at):
    former = FormerState(DB.id, DB.name, "always", True, "then")
    journal = Journal(Phase.DONE, containers=[former], docker_volumes=["s_db"])
    command._report_earlier_success(facts(containers=[replace(DB, is_running=False, started_at=started_at)]), journal)
    assert ("volume rm" in capsys.readouterr().out) == (started_at == "then")
