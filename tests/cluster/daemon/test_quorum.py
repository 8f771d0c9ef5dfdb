"""Two of three managers are lost: the CLI's messages, and recovery from the remaining manager."""

import asyncio
import io

from flota.rpc.backups import read_backup
from tests.cluster.daemon.commands import back_up, create_service, flota
from tests.cluster.daemon.daemons import Daemon, eventually, is_voter


async def test_without_a_quorum_the_cli_shows_stale_data_the_missing_managers_and_the_remedy(
    daemons: list[Daemon],
) -> None:
    first, second, third = daemons
    # These daemons have no overlay, and so no tunnels.
    begun = await first.init(spec={"node_tunnels": "NODE_TUNNELS_REQUIRED"})
    joined = [await daemon.join(begun.tokens.manager, begun.address) for daemon in (second, third)]
    await create_service(first, "web")
    assert (await flota(first, "node", "ls")).err == ""
    await asyncio.gather(second.kill(), third.kill())
    await eventually(first.staleness)

    # Reads return this manager's state, with a staleness warning on stderr.
    for command in (("node", "ls"), ("service", "ls"), ("service", "inspect", "web"), ("node", "inspect", "self")):
        done = await flota(first, *command)
        assert done.status == 0, done.err
        assert done.err.count("\n") == 1
        assert done.err.startswith(
            "flota: warning: this may be old: the swarm has lost its quorum: 1 of 3 managers can be reached. Reachable"
        )
        assert f"({second.address})" in done.err.partition("Missing:")[2]
        assert f"({third.address})" in done.err.partition("Missing:")[2]
    assert "web" in (await flota(first, "service", "ls")).out

    async def backup_is_stale() -> bool:
        header = read_backup(io.BytesIO(await back_up(first)), "backup").header
        return header.objects["service"] == 1 and "has lost its quorum" in header.stale

    await eventually(backup_is_stale)
    # Writes are refused.
    done = await flota(first, "service", "scale", "--detach", "web=1")
    assert done.status == 1
    assert "the swarm has lost its quorum" in done.err
    assert "run `flota swarm init --force-new-cluster` on one that is left" in done.err
    done = await flota(first, "node", "demote", joined[0].node_id)
    assert (done.status, "quorum" in done.err or "managers" in done.err) == (1, True)

    done = await flota(first, "swarm", "init", "--force-new-cluster")
    assert (done.status, done.err) == (0, "")
    assert f"current node ({begun.node_id}) is now a manager" in done.out
    done = await flota(first, "service", "ls")
    assert (done.status, done.err) == (0, "")
    assert "web" in done.out
    assert (await flota(first, "service", "scale", "--detach", "web=0")).status == 0
    nodes = await first.nodes()
    assert [node.id for node in nodes.values() if is_voter(node)] == [begun.node_id]
