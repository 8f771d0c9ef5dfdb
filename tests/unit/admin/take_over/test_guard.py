"""The guard against Docker, interrupted at each call. tests/cluster/stacks/test_take_over.py tries it on a real one."""

from contextlib import suppress
from dataclasses import replace
from itertools import product

import pytest

from flota.admin.take_over import guard
from flota.admin.take_over.containers import Container
from flota.admin.take_over.journal import FormerState, Journal, Phase
from flota.admin.take_over.report import ending_lines, failure_lines
from flota.terminal.failures import CommandFailed
from tests.unit.admin.take_over.projects import container

PROJECT = [container("db", id="d" * 64, networks=("s_default",)), container("app", id="a" * 64, name="s_app_2")]
OTHER = container("db", project="other")
CALLS = 14


class Docker:
    """Refuses all changes after the first `limit`."""

    def __init__(self):
        self.by_id = {each.id: each for each in (*PROJECT, OTHER)}
        self.images = set()
        self.limit = CALLS

    def count(self):
        self.limit -= 1
        if self.limit < 0:
            raise CommandFailed("killed")

    def put(self, changed):
        self.count()
        assert all(each.name != changed.name or each.id == changed.id for each in self.by_id.values())
        self.by_id[changed.id] = changed

    async def containers(self):
        return list(self.by_id.values())

    async def connect(self, container, network):
        self.put(replace(self.by_id[container.id], networks=(*container.networks, network)))

    async def disconnect(self, container, network):
        self.put(replace(self.by_id[container.id], networks=tuple(set(container.networks) - {network})))

    async def rename(self, container, name):
        self.put(replace(self.by_id[container.id], name=name))

    async def create_empty_image(self, reference):
        self.count()
        self.images.add(reference)

    async def remove_image(self, reference):
        self.count()
        assert all(each.image_name != reference for each in self.by_id.values())
        self.images.discard(reference)

    async def create_container(self, name, image, program):
        assert image in self.images
        self.put(Container(f"placeholder {name}", name, image_name=image))

    async def remove_container(self, container):
        self.count()
        del self.by_id[container.id]


async def install(docker):
    return await guard.install(docker, "s", ["db", "app", "new"])


async def lift(docker):
    await guard.lift(docker, "s")


@pytest.mark.parametrize("interrupted", [install, lift])
async def test_either_direction_completes_an_interrupted_one(interrupted):
    for limit, last in product(range(CALLS), (install, lift)):
        docker = Docker()
        if interrupted is lift:
            await install(docker)
        docker.limit = limit
        with suppress(CommandFailed):
            await interrupted(docker)
        docker.limit = CALLS
        placeholders = await last(docker)
        assert guard.is_guarded("s", await docker.containers()) == (last is install)
        if last is lift:
            assert (docker.by_id, docker.images) == (Docker().by_id, set())
            continue
        assert placeholders == [
            "aaaaaaaaaaaa_s-app-2",
            "dddddddddddd_s-db-1",
            "s-app-2",
            "s-db-1",
            "s-new-1",
            "s_app_2",
        ]
        assert all(guard.MISSING_NETWORK in docker.by_id[each.id].networks for each in PROJECT)
        assert docker.by_id[OTHER.id] == OTHER


def removal(pattern):
    """It lists the containers that exist, and removes them without force."""
    return f"docker ps -aq --filter 'name=^/?({pattern})$' | xargs -r docker rm"


def commands(lines):
    return [line.strip() for line in lines if line.startswith(" ")]


@pytest.mark.parametrize(
    ("placeholders", "removals"),
    [
        ([], [removal("s-db-1")]),
        (["s-db-1"], [removal("s-db-1[.]taken-over"), f"{removal('s-db-1')} &&", "docker image rm flota-guard:s"]),
    ],
)
def test_the_ending_frees_the_containers_under_their_present_names(placeholders, removals):
    journal = Journal(containers=[FormerState("1", "s-db-1", "no", True, "")], placeholders=placeholders)
    lines = list(ending_lines("s", journal))
    assert commands(lines) == ["flota stack hand-back --yes s", *removals]
    assert ("Nothing keeps Docker" in lines[0]) == (not placeholders)


def test_a_missing_volume_does_not_end_the_chain_and_no_image_is_forced():
    journal = Journal(docker_volumes=["s_db"], docker_images=["postgres"])
    assert commands(ending_lines("s", journal))[1:] == ["docker volume rm -f s_db &&", "docker image rm postgres"]


def test_a_failure_after_the_first_client_prints_the_repair_and_the_way_back():
    lines = list(failure_lines("s", Journal(Phase.DEPLOYING, has_served=True)))
    assert any(line.startswith("To repair") for line in lines)
    assert commands(lines) == ["flota stack hand-back --yes s"]
