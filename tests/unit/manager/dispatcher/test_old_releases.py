"""A node that is too old for the swarm gets no session, but does not count as lost."""

from random import Random

import pytest

from flota.base.deadlines import RESTART_TIMEOUT
from flota.manager.dispatcher.liveness.presence import Presence
from flota.manager.volumes.copies.plan import Group
from flota.manager.volumes.copies.promotion import awaits_daemon
from flota.rpc.errors import FailedPrecondition
from flota.v1.objects_pb2 import NodeDescription, Service, VolumeHome
from flota.v1.types_pb2 import Mount, OnLoss
from tests.unit.manager.dispatcher.swarm import DISCONNECTED, DOWN, READY


def running(version, **fields):
    return NodeDescription(hostname="w1", engine={"version": version}, **fields)


@pytest.mark.parametrize("version", ["0.12.0", "0.13.0", "1.0.0"])
async def test_a_neighbouring_or_later_release_gets_a_session(swarm, version):
    await (await swarm.node("w1")).connect(running(version))
    assert swarm.store.nodes.get("w1").status.state == READY


@pytest.mark.parametrize("version", ["0.1.0", "0.11.0"])
async def test_an_older_release_is_refused_and_keeps_its_volumes_until_it_is_upgraded(swarm, version):
    agent = await swarm.node("w1")
    with pytest.raises(FailedPrecondition, match=f"flota {version} is too old.*systemctl stop flota-handover flota"):
        # The node follows that advice.
        await agent.connect(running(version, shutting_down=True))
    await swarm.until(lambda: swarm.store.nodes.get("w1").status.state == DISCONNECTED)
    assert swarm.store.nodes.get("w1").description.engine.version == version
    group = Group(Service(), 1, Mount(volume_on_loss=OnLoss.ON_LOSS_COPY), (VolumeHome(node_id="w1"),))
    assert awaits_daemon(group, swarm.store)
    await agent.connect(running("0.13.0"))
    assert swarm.store.nodes.get("w1").status.state == READY


def test_a_refused_node_is_lost_only_when_it_stops_asking():
    presence, last = Presence(Random(1), lambda *change: None), 10 * int(RESTART_TIMEOUT)
    presence.expect("w1", 0)
    for now in range(0, last + 1, 30):
        presence.refuse("w1", now)
        presence.expire(now + 29)
        assert presence.state("w1") == DISCONNECTED
    presence.expire(last + RESTART_TIMEOUT + 1)
    assert presence.state("w1") == DOWN
