"""Only those who may change a secret can give it a new version."""

import pytest

from flota.manager.store.versions import current_version
from flota.rpc.errors import PermissionDenied
from flota.specs.versions import ACTIVATED, OBJECT, full_name
from tests.unit.manager.control.users import named, with_users

VERSION = {OBJECT: "key", ACTIVATED: "999999"}


async def test_names_and_labels_of_another_stack_make_no_version(cluster):
    swarm = await with_users(cluster)
    await swarm.secret("ben", named("key.9", **VERSION))
    await swarm.secret("ann", named("key", "blog"))
    await swarm.secret("ben", named("key.8"))
    with pytest.raises(PermissionDenied):
        await swarm.secret("ben", named("key.7", **VERSION))
    assert full_name(current_version(swarm.store, "secret", "key")) == "key"

    await swarm.secret("cy", named("key.2", "blog", **VERSION))
    assert full_name(current_version(swarm.store, "secret", "key")) == "key.2"


async def test_the_plain_name_stays_with_its_stack_without_the_first_version(cluster):
    swarm = await with_users(cluster)
    await swarm.secret("cy", named("key.2", "blog", **{OBJECT: "key"}))
    with pytest.raises(PermissionDenied):
        await swarm.secret("ben", named("key"))
    await swarm.secret("cy", named("key", "blog"))
    assert full_name(current_version(swarm.store, "secret", "key")) == "key"
