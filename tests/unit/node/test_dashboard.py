"""The dashboard that managers serve: login with client certificates, and enforcement of roles."""

import asyncio
import os
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path

import aiohttp
import pytest
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, pkcs12

from flota.cli.main import main
from flota.manager.access.trust import ClusterTrust
from flota.manager.access.users import Users
from flota.manager.ca.certificates import Signer, create_request
from flota.node.dashboard import Dashboard
from flota.node.process import program
from flota.reverse_proxy import dashboard_relay as relays
from flota.reverse_proxy.dashboard_relay import Relay
from flota.rpc.auth.identity import Identity
from flota.rpc.channels import local_channel
from flota.rpc.servers import node_server
from flota.v1 import control_pb2_grpc, users_pb2_grpc
from flota.v1.types_pb2 import NodeRole
from flota.v1.users_pb2 import InviteUserRequest
from tests.addresses import free_address
from tests.cluster.waiting import wait_until
from tests.unit.cli.daemon import Daemon

pytestmark = pytest.mark.needs("pgrep")


@pytest.fixture
def daemon(tmp_path: Path) -> Iterator[Daemon]:
    """A manager that also listens on a TLS port."""
    with Daemon(tmp_path) as daemon:
        daemon.begin()
        cluster, address = daemon.cluster.store.cluster, free_address()
        assert cluster is not None
        daemon.local.info.managers[0].address = address
        request, key = create_request()
        chain = Signer.of(cluster.root_ca).sign(request, daemon.cluster.own_id, NodeRole.NODE_ROLE_MANAGER, cluster.id)
        Identity.store(tmp_path / "identity", chain, key, cluster.root_ca.certificate)

        async def serve():
            trust = ClusterTrust(daemon.cluster.store, cluster.root_ca.certificate)
            server = node_server(Identity(tmp_path / "identity"), trust, address)
            control_pb2_grpc.add_ControlServicer_to_server(daemon.control, server)
            users_pb2_grpc.add_UsersServicer_to_server(Users(daemon.cluster.store), server)
            await server.start()
            return server

        server = daemon.run(serve())
        yield daemon
        daemon.run(server.stop(0))


def browser(folder: Path, name: str, password: str, server: Path) -> ssl.SSLContext:
    """Return the TLS context of a browser that has imported the user's browser.p12 and trusts `server`."""
    data = (folder / name / "browser.p12").read_bytes()
    key, certificate, chain = pkcs12.load_key_and_certificates(data, password.encode())
    assert key is not None
    assert certificate is not None
    mine = folder / f"{name}.pem"
    mine.write_bytes(
        b"".join(each.public_bytes(Encoding.PEM) for each in (certificate, *chain))
        + key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    )
    context = ssl.create_default_context(cafile=server)
    context.load_cert_chain(mine)
    return context


async def through_a_front_door(flota, folder: Path, port: int, direct: aiohttp.ClientSession, stranger) -> None:
    """Check that the relay skips a dead manager, and that a session has its user's role and works only on the route."""

    async def inside(function):
        return function()

    await flota("dashboard", "--route", "admin.test")
    async with local_channel(f"unix://{folder}/flota.sock") as channel:
        secret = (await users_pb2_grpc.UsersStub(channel).InviteUser(InviteUserRequest(name="viewer"))).secret
    relay = Relay(inside, folder / "identity", lambda: ["127.0.0.2:2377", "127.0.0.1:2377"])
    await relay.take(port, 0)
    connector = aiohttp.UnixConnector(f"\0{relays.RELAY}".ljust(108, "\0"), force_close=True)
    try:
        async with aiohttp.ClientSession("http://admin.test", connector=connector) as door:
            # Wait until the dashboard knows its route.
            while (await door.get("/")).status == 421:
                pass
            entered = await door.post(f"/invite/{secret}", allow_redirects=False)
            cookie = {"Cookie": entered.headers["Set-Cookie"].partition(";")[0]}
            page = await (await door.get("/nodes", headers=cookie)).text()
            csrf = page.partition('name="csrf" value="')[2].partition('"')[0]
            said = await (await door.post("/nodes", data={"csrf": csrf}, headers=cookie)).text()
            assert "User viewer is viewer: reading the join tokens needs the role admin" in said
            assert (await direct.get(f"https://localhost:{port}/", ssl=stranger, headers=cookie)).status == 401
    finally:
        relay.close()


@pytest.mark.slow
async def test_a_manager_serves_the_dashboard_and_enforces_roles(
    daemon: Daemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    # Abstract socket names are shared by all processes in a network namespace.
    monkeypatch.setattr(relays, "RELAY", f"flota-test-{os.getpid()}")

    async def flota(*argv: str) -> str:
        assert await asyncio.to_thread(main, ["-H", daemon.host, *argv]) == 0
        return capfd.readouterr().out

    port = free_address().rpartition(":")[2]
    await flota("swarm", "update", "--dashboard", port)
    passwords = {
        role: (await flota("user", "create", role, "--role", role, "--browser")).split()[-1]
        for role in ("viewer", "operator", "admin")
    }
    channel = local_channel(daemon.host)

    async def manager():
        return channel

    dashboard = Dashboard(
        program("flota.dashboard"), daemon.path, tmp_path / "tls", tmp_path / "identity", lambda: ["localhost"],
        manager, lambda: True, host="127.0.0.1",
    )  # fmt: skip
    running = asyncio.create_task(dashboard.run())
    url = f"https://localhost:{port}/"
    try:
        await asyncio.to_thread(wait_until, dashboard.serving.is_set, "it is served")
        async with aiohttp.ClientSession() as client:

            async def ask(role: str) -> str:
                """Request the join command as `role`. Only admins are allowed to."""
                mine = browser(tmp_path, role, passwords[role], tmp_path / "tls/cert.pem")
                async with client.get(url + "nodes", ssl=mine) as answer:
                    text = await answer.text()
                    assert answer.status == 200, text
                    assert f'<span class="who">{role} <span class="tag">{role}</span>' in text
                csrf = text.partition('name="csrf" value="')[2].partition('"')[0]
                async with client.post(url + "nodes", ssl=mine, data={"csrf": csrf, "back": "/nodes"}) as answer:
                    return await answer.text()

            assert "User viewer is viewer: reading the join tokens needs the role admin" in await ask("viewer")
            assert "User operator is operator: reading the join tokens needs the role admin" in await ask("operator")
            assert "SWMTKN" in await ask("admin")
            stranger = ssl.create_default_context(cafile=tmp_path / "tls/cert.pem")
            async with client.get(url, ssl=stranger) as answer:
                assert answer.status == 401
                assert "Certificate required" in await answer.text()
            async with client.post(url + "hooks/guess", ssl=stranger) as answer:
                assert answer.status == 404
            # A node's certificate does not authenticate a user.
            node = ssl.create_default_context(cafile=tmp_path / "tls/cert.pem")
            node.load_cert_chain(tmp_path / "identity/cert.pem", tmp_path / "identity/key.pem")
            async with client.get(url, ssl=node) as answer:
                assert answer.status == 401
            await through_a_front_door(flota, tmp_path, int(port), client, stranger)
            # A removed user is refused immediately.
            mine = browser(tmp_path, "admin", passwords["admin"], tmp_path / "tls/cert.pem")
            await flota("user", "rm", "admin")
            async with client.get(url, ssl=mine) as answer:
                assert answer.status == 403
                assert "user admin was removed" in await answer.text()
        await flota("swarm", "update", "--dashboard", "0")
        await asyncio.to_thread(wait_until, lambda: not dashboard.serving.is_set(), "it is no longer served")
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        await channel.close()
    # The dashboard process has exited by the time `run` returns.
    found = await asyncio.to_thread(subprocess.run, ["pgrep", "-f", f"listen=127.0.0.1:{port}"], check=False)
    assert found.returncode == 1
