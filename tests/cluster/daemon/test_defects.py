"""When a manager's component crashes, the process exits and is restarted, and the cause is reported."""

import asyncio

from flota.v1.objects_pb2 import ManagerStatus
from tests.cluster.daemon.commands import create_service, flota
from tests.cluster.daemon.daemons import Daemon, eventually, is_voter

REASON = "the Raft member ended by an error: KeyError: 'poison'"


async def test_a_manager_whose_raft_member_crashed_is_reported_unhealthy(daemons: list[Daemon]) -> None:
    first, second, third = daemons
    await third.stop()
    third.manager = "tests.cluster.daemon.failing_manager"
    await third.start()
    begun = await first.init()
    joined = [await daemon.join(begun.tokens.manager, begun.address) for daemon in (second, third)]
    await create_service(first, "poison")

    async def told() -> bool:
        return REASON in (await third.info()).error

    async def missed() -> bool:
        status = (await first.nodes())[joined[1].node_id].manager_status
        return status.reachability == ManagerStatus.REACHABILITY_UNREACHABLE

    await asyncio.gather(eventually(told), eventually(missed))
    # The manager is restarted repeatedly, and its node never reports it as healthy.
    assert await eventually(lambda: started_again(third))
    assert REASON in (await third.info()).error
    done = await flota(third, "doctor")
    assert REASON in done.out
    assert "2 of 3 managers reachable" in await eventually(lambda: doctor(first))

    await third.stop()
    third.manager = "flota.manager"
    await third.start()
    await eventually(lambda: all_vote(first))
    assert (await third.info()).error == ""


async def started_again(daemon: Daemon) -> bool:
    return daemon.log.count(REASON) > 2


async def doctor(daemon: Daemon) -> str:
    said = (await flota(daemon, "doctor")).out
    return said if "2 of 3" in said else ""


async def all_vote(daemon: Daemon) -> bool:
    return [is_voter(node) for node in (await daemon.nodes()).values()] == [True] * 3
