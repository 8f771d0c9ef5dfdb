"""A manager delays a demotion by a leader that was restored to a time before the manager's promotion."""

import asyncio
from datetime import timedelta
from types import SimpleNamespace

from cryptography import x509

from flota.manager.ca.certificates import Signer, create_request
from flota.node.cluster_sync import ClusterSync
from flota.v1.dispatcher_pb2 import SessionMessage
from flota.v1.objects_pb2 import Certificate, Node
from flota.v1.types_pb2 import NODE_ROLE_MANAGER, NODE_ROLE_WORKER
from tests.unit.manager.roots import new_root


async def test_only_an_outdated_demotion_waits_and_only_for_30_seconds(monkeypatch):
    signer, (request, _) = Signer.of(new_root()), create_request()
    joined = signer.sign(request, "n1", NODE_ROLE_WORKER, "c1")
    promoted = signer.sign(request, "n1", NODE_ROLE_MANAGER, "c1", former=joined)
    demoted = signer.sign(request, "n1", NODE_ROLE_WORKER, "c1", former=promoted)
    identity = SimpleNamespace(is_manager=True, certificate=x509.load_pem_x509_certificate(promoted))
    sync = ClusterSync(SimpleNamespace(identity=identity))

    def waits(chain, now):
        stored = Certificate(state=Certificate.STATE_ISSUED, role=NODE_ROLE_WORKER, certificate_chain=chain)
        with monkeypatch.context() as patch:
            patch.setattr(asyncio.get_running_loop(), "time", lambda: now)
            return sync._waits_for_newer_leader(SessionMessage(node=Node(certificate=stored)), identity)

    assert not waits(demoted, 0)
    assert [waits(joined, now) for now in (100, 129, 131)] == [True, True, False]


async def test_a_certificate_that_is_due_does_not_wait_for_a_newer_leader(monkeypatch):
    signer, (request, _) = Signer.of(new_root()), create_request()
    joined = signer.sign(request, "n1", NODE_ROLE_WORKER, "c1")
    promoted = x509.load_pem_x509_certificate(signer.sign(request, "n1", NODE_ROLE_MANAGER, "c1", former=joined))
    identity = SimpleNamespace(is_manager=True, certificate=promoted)
    stored = Certificate(state=Certificate.STATE_ISSUED, role=NODE_ROLE_WORKER, certificate_chain=joined)
    monkeypatch.setattr("flota.node.cluster_sync._now", lambda: promoted.not_valid_after_utc - timedelta(days=1))
    sync = ClusterSync(SimpleNamespace(identity=identity))
    assert not sync._waits_for_newer_leader(SessionMessage(node=Node(certificate=stored)), identity)
