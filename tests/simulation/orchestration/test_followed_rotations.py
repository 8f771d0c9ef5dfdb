"""Rotations in a followed stack: a commit rotates, and leaves a user's rotation alone."""

import asyncio
import copy

import pytest

from flota.manager.controllers.stacks.history import revisions
from flota.manager.operations.secrets.secrets_and_configs import SECRET, create_file, remove_file
from flota.manager.operations.services import services
from flota.manager.store.versions import current_version
from flota.specs.versions import OBJECT, activation
from flota.stacks.records import unpack
from tests.simulation.orchestration.followed import followed
from tests.simulation.scenes import on_virtual_time

pytestmark = pytest.mark.slow


def shop(value, version=1):
    web = f'web: {{image: "app:1", environment: [V={version}], secrets: [key]}}'
    return f"{{services: {{{web}}}, secrets: {{key: {{content: {value}}}}}}}"


def values(world):
    """The values of the running tasks, and of the current version."""
    secrets = [world.store.secrets.get(task.spec.container.secrets[0].secret_id) for task in world.running()]
    return {secret.spec.data.decode() for secret in (*secrets, current_version(world.store, "secret", "shop_key"))}


def rotate(tx, op):
    """Make the changes of the dashboard's Rotate."""
    first = tx.secrets.by_name("shop_key")
    version = copy.deepcopy(first.spec)
    version.data = b"manual"
    version.annotations.name = "shop_key.2"
    version.annotations.labels.update({OBJECT: "shop_key"} | activation([first]))
    service = copy.deepcopy(tx.services.by_name("shop_web"))
    [reference] = service.spec.task.container.secrets
    reference.secret_name = "shop_key.2"
    reference.secret_id = create_file(tx, op, SECRET, version).id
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


async def rotate_and_remove(world):
    await world.do(rotate)
    await asyncio.sleep(200)
    await world.do(remove_file, SECRET, "shop_key")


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
