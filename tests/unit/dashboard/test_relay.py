"""How a reverse proxy chooses the manager that serves the dashboard, over real TLS."""

import asyncio
import os
from contextlib import AsyncExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest

from flota.dashboard.listening import server_context
from flota.manager.ca.certificates import Signer, create_request
from flota.reverse_proxy import dashboard_relay as relays
from flota.rpc.auth.identity import Identity
from flota.v1.types_pb2 import NodeRole
from tests.addresses import free_address
from tests.unit.manager.control.cluster import ControlPlane


async def test_a_manager_with_the_quorum_is_preferred(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # Abstract socket names are shared by all processes in a network namespace.
    monkeypatch.setattr(relays, "RELAY", f"flota-test-{os.getpid()}")
    monkeypatch.setattr(relays, "_SEARCH_PAUSE", 0)
    await (swarm := ControlPlane()).begin()
    cluster, (request, key) = swarm.store.cluster, create_request()
    chain = Signer.of(cluster.root_ca).sign(request, swarm.own_id, NodeRole.NODE_ROLE_MANAGER, cluster.id)
    Identity.store(tmp_path, chain, key, cluster.root_ca.certificate)
    managers = {
        "127.0.0.1": SimpleNamespace(known=False, stale_reason="it has just started"),
        "127.0.0.2": SimpleNamespace(known=True, stale_reason="no quorum"),
        "127.0.0.3": SimpleNamespace(known=True, stale_reason="no quorum"),
    }

    def answer(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(writer.get_extra_info("sockname")[0].encode())
        writer.close()

    async def inside(function):
        return function()

    async def who_answers() -> str:
        reader, writer = await asyncio.open_unix_connection(f"\0{relays.RELAY}".ljust(108, "\0"))
        said = await reader.read()
        writer.close()
        return said.decode()

    port = int(free_address().rpartition(":")[2])
    async with AsyncExitStack() as stack, asyncio.timeout(60):
        for host, state in managers.items():
            tls = server_context(tmp_path, Identity(tmp_path), state)
            await stack.enter_async_context(await asyncio.start_server(answer, host, port, ssl=tls))
        relay = relays.Relay(inside, tmp_path, lambda: [f"{host}:2377" for host in managers])
        stack.callback(relay.close)
        await relay.take(port, 0)
        assert [await who_answers() for _ in range(2)] == ["127.0.0.2"] * 2
        managers["127.0.0.3"].stale_reason = ""
        while await who_answers() != "127.0.0.3":
            pass
        await relay.take(int(free_address().rpartition(":")[2]), 0)
        assert ("503" in await who_answers(), relay.is_cut_off) == (True, True)
        while relay.is_cut_off:
            await relay.take(port, 0)
            await asyncio.sleep(0)
