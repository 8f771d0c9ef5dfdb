"""No client stores a stack's revision or lock as a config: a rollback would apply it with another user's rights."""

import pytest

from flota.manager.operations.secrets.secrets_and_configs import CONFIG, create_file, relabel_file
from flota.rpc.errors import FailedPrecondition
from flota.specs.stacks.stack_records import RECORD
from flota.v1.specs_pb2 import ConfigSpec
from tests.unit.manager.control.users import named


@pytest.mark.parametrize("user", ["", "ben"])
@pytest.mark.parametrize(("name", "kind"), [("shop.revision.1", "revision"), ("shop.deploying", "turn")])
async def test_a_config_cannot_be_or_become_a_stacks_record(swarm, user, name, kind):
    record = ConfigSpec(annotations=named(name, "shop", **{RECORD: kind}), data=b"x")
    with pytest.raises(FailedPrecondition, match="upgrade the flota command"):
        await swarm.do(user, create_file, CONFIG, record)
    plain = await swarm.do(user, create_file, CONFIG, ConfigSpec(annotations=named(name, "shop"), data=b"x"))
    with pytest.raises(FailedPrecondition, match="upgrade the flota command"):
        await swarm.do(user, relabel_file, CONFIG, plain.id, record)
