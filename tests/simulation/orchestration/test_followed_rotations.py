"""Rotations in a followed stack: a commit rotates, and leaves a user's rotation alone."""

import asyncio
import copy

import pytest

from flota.manager.controllers.stacks.history import revisions
from flota.manager.operations.secrets.secrets_and_configs import CONFIG, SECRET, create_file, remove_file
from flota.manager.operations.services import services
from flota.manager.store.versions import current_version
from flota.specs.versions import OBJECT, activation
from flota.stacks.records import unpack
from tests.simulation.orchestration.followed import followed
from tests.simulation.orchestration.scheduled import change_cluster
from tests.simulation.scenes import on_virtual_time

pytestmark = pytest.mark.slow


def shop(value, version=1, kind=SECRET):
    web = f'web: {{image: "app:1", environment: [V={version}], {kind.word}s: [key]}}'
    return f"{{services: {{{web}}}, {kind.word}s: {{key: {{content: {value}}}}}}}"


def values(world, kind=SECRET):
    """The values of the running tasks, and of the current version."""
    references = [getattr(task.spec.container, f"{kind.word}s")[0] for task in world.running()]
    found = [kind.table(world.store).get(getattr(one, f"{kind.word}_id")) for one in references]
    return {one.spec.data.decode() for one in (*found, current_version(world.store, kind.word, "shop_key"))}


def add_version(tx, op, kind, number, data):
    former = current_version(tx, kind.word, "shop_key")
    version = copy.deepcopy(former.spec)
    version.data = data
    version.annotations.name = f"shop_key.{number}"
    version.annotations.labels.update({OBJECT: "shop_key"} | activation([former]))
    return create_file(tx, op, kind, version)


def rotate(tx, op, kind=SECRET):
    """Make the changes of the dashboard's Rotate."""
    service = copy.deepcopy(tx.services.by_name("shop_web"))
    [reference] = getattr(service.spec.task.container, f"{kind.word}s")
    setattr(reference, f"{kind.word}_name", "shop_key.2")
    setattr(reference, f"{kind.word}_id", add_version(tx, op, kind, 2, b"manual").id)
    services.update_service(tx, op, service.id, service.spec)


@on_virtual_time
async def test_a_commit_rotates_and_its_revert_restores():
    async with followed() as world:
        await world.follow(shop("old"))
        for value in ("new", "old"):
            await world.push(shop(value))
            assert values(world) == {value}


@on_virtual_time
async def test_the_commit_after_a_failed_one_completes_its_rotation():
    async with followed() as world:
        await world.follow(shop("old"))
        await world.push(shop("new", "bad"))
        assert values(world) == {"old"}
        await world.push(shop("new", 2))
        assert values(world) == {"new"}


async def rotate_and_remove(world, kind=SECRET):
    await world.do(rotate, kind)
    await asyncio.sleep(200)
    await world.do(remove_file, kind, "shop_key")


@pytest.mark.parametrize("kind", [SECRET, CONFIG], ids=["secret", "config"])
@on_virtual_time
async def test_a_removed_value_stays_away_through_many_versions_and_a_new_root(kind):
    async with followed() as world:
        await world.follow(shop("old", 1, kind))
        await rotate_and_remove(world, kind)
        for number in range(3, 70):
            await world.do(add_version, kind, number, b"%d" % number)
            await world.do(remove_file, kind, f"shop_key.{number}")
        await change_cluster(world, lambda cluster: setattr(cluster.root_ca, "private_key", b"another"))
        for version in (2, 3):
            await world.push(shop("old", version, kind))
            assert (world.container().env, values(world, kind)) == ([f"V={version}"], {"manual"})
            assert len(world.store.followed_stacks.by_name("shop").removed_versions) == 1
        for value in ("new", "old"):
            await world.push(shop(value, 3, kind))
            assert values(world, kind) == {value}
        assert not world.store.followed_stacks.by_name("shop").removed_versions


@on_virtual_time
async def test_a_removed_value_stays_away_until_a_commit_changes_the_secret():
    async with followed() as world:
        await world.follow(shop("old"))
        await rotate_and_remove(world)
        for version, state in ((2, "synced"), ("bad", "failed"), (3, "synced")):
            await world.push(shop("old", version))
            stored = {secret.spec.data for secret in world.store.secrets}
            assert (world.state[0], values(world), stored) == (state, {"manual"}, {b"manual"})
        assert world.container().env == ["V=3"]
        await world.push(shop("new", 3))
        assert values(world) == {"new"}
        await world.push(shop("old", 3))
        assert values(world) == {"old"}
        assert "goes back to an older value" in str(unpack(revisions(world.store, "shop")[0].content).warnings)


@pytest.mark.parametrize(("undo_drift", "value"), [(False, "new"), (True, "old")])
@on_virtual_time
async def test_a_changed_value_and_undo_drift_replace_the_rotation_of_a_removed_version(undo_drift, value):
    async with followed() as world:
        await world.follow(shop("old"), undo_drift=undo_drift)
        await rotate_and_remove(world)
        await world.push(shop(value, 2))
        assert values(world) == {value}


@on_virtual_time
async def test_a_manual_rotation_stays_until_a_commit_changes_the_secret():
    async with followed() as world:
        await world.follow(shop("old"))
        await world.do(rotate)
        await asyncio.sleep(200)
        await world.push(shop("old", 2))
        assert values(world) == {"manual"}
        await world.push(shop("new", 2))
        assert values(world) == {"new"}
