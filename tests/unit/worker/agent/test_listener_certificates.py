"""A listener that presents a certificate which is about to expire is a node condition."""

import datetime

import pytest

from flota.base import conditions
from flota.manager.ca.certificates import Signer, create_request, create_root
from flota.rpc.auth.callers import Trust
from flota.rpc.auth.identity import Identity
from flota.rpc.servers import node_server
from flota.v1.types_pb2 import NodeRole
from flota.worker.agent.listener_certificates import check_listeners

ROOT_PEM, ROOT_KEY = create_root()


def issue(directory, days_ago):
    request, key = create_request()
    then = datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=days_ago)
    chain = Signer(ROOT_PEM, ROOT_KEY).sign(request, "n1", NodeRole.NODE_ROLE_WORKER, "c1", now=then)
    Identity.store(directory, chain, key, ROOT_PEM)


def subjects():
    return [one.subject for one in conditions.listed() if one.code == conditions.Code.CERTIFICATE_NOT_RENEWED]


@pytest.mark.parametrize("days_ago", [87, 91])
async def test_the_presented_certificate_is_checked_instead_of_the_stored_one(tmp_path, unused_tcp_port, days_ago):
    stored, served = tmp_path / "stored", tmp_path / "served"
    issue(stored, 0)
    issue(served, days_ago)
    trust, listeners = Trust(ROOT_PEM), {"the port": ("127.0.0.1", unused_tcp_port)}
    assert await check_listeners(stored, listeners), "a closed port has no certificate"
    server = node_server(Identity(served), lambda: trust, f"127.0.0.1:{unused_tcp_port}")
    await server.start()
    try:
        assert not await check_listeners(stored, listeners)
        assert subjects() == ["the port"]
        # 72 days is the latest age at which a node renews its certificate.
        issue(served, 72)
        assert await check_listeners(stored, listeners)
        assert subjects() == []
    finally:
        await server.stop(0)
