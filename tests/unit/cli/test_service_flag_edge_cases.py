"""Edge cases of service flags are parsed as Docker's client parses them."""

import shlex

import pytest

from flota.cli.arguments.environment import read_environment
from flota.terminal.failures import BadFlag
from flota.v1.specs_pb2 import ServiceSpec
from tests.unit.cli.service_flags import created, updated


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


def test_whitespace_around_values_is_ignored() -> None:
    flags = "--dns ' 10.0.0.1 ' --dns-search ' lan ' -l ' a=b ' --mount ' target=/a ' --network 'name= n , alias=A'"
    assert _made(flags) == _made("--dns 10.0.0.1 --dns-search lan -l 'a=b ' --mount target=/a --network name=n,alias=a")


def test_unset_and_duplicate_variables_and_removal_flags() -> None:
    assert read_environment((), ["UNSET", "a b=c", "MINE"], {"MINE": "1"}) == ["UNSET", "a b=c", "MINE=1"]
    assert _made("-e A=1 -e B=2 -e A=3").task.container.env == ["B=2", "A=3"]
    assert _made("--group a", "--group-add b --group-rm b").task.container.groups == ["a"]
    assert not _made("-p 80-81:80-81", "--publish-rm 80-81").endpoint.ports


def test_publish_rm_refuses_the_published_side_of_a_port_that_would_stay_open() -> None:
    with pytest.raises(BadFlag, match=r"takes the port in the container: 8080 leads to 80$"):
        _made("-p 8080:80", "--publish-rm 8080")


@pytest.mark.parametrize(
    ("create", "update", "left"),
    [
        ("-p 8080:80", "--publish-rm 9090", [8080]),
        ("-p 80:8080", "--publish-rm 8000:80", [80]),
        ("-p 80:8080", "--publish-rm published=8000,target=80", [80]),
        ("-p 8080:80", "--publish-rm 8080/udp", [8080]),
        ("-p 8080:80", "--publish-rm 8080 --publish-add 8080:80", [8080]),
        ("-p 8080:80", "--publish-rm 8080 --publish-rm 80", []),
        ("-p 8080:80 -p 9090:8080", "--publish-rm 8080", [8080]),
    ],
)
def test_publish_rm_may_be_repeated_and_prefers_the_target(create: str, update: str, left: list[int]) -> None:
    assert [port.published_port for port in _made(create, update).endpoint.ports] == left


def test_a_ulimit_is_removed_by_its_name_whatever_the_values() -> None:
    assert not _made("--ulimit core=1", "--ulimit-rm core=2:3").task.container.ulimits


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ("-1", -1),
        ("count=-1", -1),
        ("2,driver=nvidia", 2),
        ("driver=nvidia", 1),
        ("all,capabilities=video,compute", -1),
    ],
)
def test_gpus(text: str, count: int) -> None:
    assert [each.count for each in created("--gpus", text).task.resources.reservations.generic] == [count]


READ_ONLY = "--mount type=bind,src=/a,dst=/a,ro"


@pytest.mark.parametrize(
    ("create", "update", "same_as", "warning"),
    [
        ("--dns-search 17.", "--dns-search-rm 17. --dns-rm nonsense", "", "has no letter"),
        ("--mount 'target=/a, source=v'", "", "--mount target=/a,source=v", "blanks"),
        ("--mount target=/a,volume-label==x", "", "--mount target=/a", "has no name"),
        ("--mount target=/a --mount source=v,target=/a", "", "--mount target=/a,source=v", "duplicate mount target"),
        ("--mount target=/a --mount target=/a", "", "--mount target=/a", ""),
        (f"{READ_ONLY},bind-recursive=readonly", "", READ_ONLY, ""),
        ("--generic-resource ssd=1 --generic-resource ssd=2", "", "--generic-resource ssd=2", "duplicate generic"),
        ("--generic-resource a=1", "--generic-resource-rm ssd", "--generic-resource a=1", "does not have it"),
        ("--network name=n,alias=a", "--network-add n", "--network name=n,alias=a", "already attached"),
        ("-e UNSET_HERE=1", "--env-add UNSET_HERE", "-e UNSET_HERE=1", "keeps its own"),
        ("-e UNSET_HERE=1 -e UNSET_HERE", "", "-e UNSET_HERE=1", "keeps its own"),
        ("-e UNSET_HERE=1", "--env-rm UNSET_HERE --env-add UNSET_HERE", "-e UNSET_HERE", "it is unset"),
    ],
)
def test_flag_values_accepted_by_earlier_releases_still_work(
    create: str, update: str, same_as: str, warning: str
) -> None:
    warnings: list[str] = []
    spec = updated(created(*shlex.split(create), warn=warnings.append), *shlex.split(update), warn=warnings.append)
    assert spec == created(*shlex.split(same_as))
    assert [warning in each for each in warnings] == [True] * bool(warning)


@pytest.mark.parametrize(
    ("create", "words"),
    [
        ("--host a:b=::1", "HOST:ADDRESS"),
        ("--dns-search 17-.", "a domain name"),
        ("--mount type=bind,src=/a,dst=/a,bind-recursive=readonly", "needs readonly"),
        (f"{READ_ONLY},bind-recursive=readonly,bind-propagation=rslave", "needs bind-propagation"),
    ],
)
def test_invalid_values_are_refused(create: str, words: str) -> None:
    with pytest.raises(BadFlag, match=words):
        _made(create)
