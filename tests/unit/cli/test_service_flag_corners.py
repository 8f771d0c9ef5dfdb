"""Flags of services in their corners are read as Docker's client reads them."""

import shlex

import pytest

from flota.cli.environment import read_environment
from flota.cli.failures import BadFlag
from flota.v1.specs_pb2 import ServiceSpec
from tests.unit.cli.test_service_flags import created, updated


def _made(create: str, update: str = "") -> ServiceSpec:
    spec = created(*shlex.split(create), "busybox")
    return updated(spec, *shlex.split(update)) if update else spec


@pytest.mark.parametrize(
    ("create", "update", "added", "dropped"),
    [
        ("--cap-add kill --cap-drop KILL --cap-drop chown", "", "CAP_KILL", "CAP_CHOWN"),
        ("--cap-add kill --cap-add ' all ' --cap-drop mknod", "", "ALL", "CAP_MKNOD"),
        ("--cap-drop kill --cap-drop all --cap-add setuid --cap-add chown", "", "CAP_CHOWN CAP_SETUID", "ALL"),
        ("", "--cap-add kill --cap-drop kill", "CAP_KILL", ""),
        ("--cap-drop kill", "--cap-add kill", "", ""),
        ("--cap-add all", "--cap-add kill", "ALL", ""),
        ("--cap-add all", "--cap-add kill --cap-drop all", "CAP_KILL", ""),
        ("--cap-add kill --cap-drop chown", "--cap-add all --cap-drop kill", "ALL", "CAP_CHOWN"),
        ("--cap-add kill --cap-drop chown", "--cap-add mknod --cap-add reset", "CAP_MKNOD", "CAP_CHOWN"),
    ],
)
def test_capabilities(create: str, update: str, added: str, dropped: str) -> None:
    container = _made(create, update).task.container
    assert (container.capability_add, container.capability_drop) == (added.split(), dropped.split())


def test_removing_a_host_keeps_the_other_names_of_its_line() -> None:
    before = _made("")
    before.task.container.hosts[:] = ["10.0.0.1 db cache", "10.0.0.2 db", "10.0.0.3 mail web"]
    after = updated(before, "--host-rm", "db", "--host-rm", "web:10.0.0.9", "--host-add", "db= 10.0.0.4")
    assert after.task.container.hosts == ["10.0.0.1 cache", "10.0.0.3 mail web", "10.0.0.4 db"]


def test_blanks_that_do_not_count() -> None:
    flags = "--dns ' 10.0.0.1 ' --dns-search ' lan ' -l ' a=b ' --mount ' target=/a ' --network 'name= n , alias=A'"
    assert _made(flags) == _made("--dns 10.0.0.1 --dns-search lan -l 'a=b ' --mount target=/a --network name=n,alias=a")


def test_variables_and_removals() -> None:
    assert read_environment((), ["UNSET", "a b=c", "MINE"], {"MINE": "1"}) == ["UNSET", "a b=c", "MINE=1"]
    assert _made("-e A=1 -e B=2 -e A=3").task.container.env == ["B=2", "A=3"]
    assert _made("--group a", "--group-add b --group-rm b").task.container.groups == ["a"]
    assert not _made("-p 80-81:80-81", "--publish-rm 80-81").endpoint.ports


@pytest.mark.parametrize(
    ("create", "update", "words"),
    [
        ("--host a:b=::1", "", "HOST:ADDRESS"),
        ("--dns-search 17.", "", "a domain name"),
        ("--mount 'target=/a, source=v'", "", "a blank"),
        ("--mount target=/a --mount source=v,target=/a", "", "duplicate mount target"),
        ("--mount type=bind,src=/a,dst=/a,bind-recursive=readonly", "", "needs readonly"),
        ("--mount type=bind,src=/a,dst=/a,ro,bind-recursive=readonly", "", "needs bind-propagation"),
        ("--generic-resource ssd=1 --generic-resource ssd=2", "", "duplicate generic resource"),
        ("", "--generic-resource-rm ssd", "does not have it"),
        ("--network name=n,alias=a", "--network-add n", "already attached"),
    ],
)
def test_refusals(create: str, update: str, words: str) -> None:
    with pytest.raises(BadFlag, match=words):
        _made(create, update)
