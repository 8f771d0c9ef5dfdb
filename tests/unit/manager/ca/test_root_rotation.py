"""Root CA rotation: which certificates are issued and trusted at each stage, and when the rotation finishes."""

import asyncio
import datetime
from collections.abc import Callable
from contextlib import suppress

import pytest

from flota.manager.access.trust import ClusterTrust
from flota.manager.ca import rotation
from flota.manager.ca.certificates import Signer, create_request, create_root
from flota.manager.ca.rotation import RootRotator
from flota.manager.store import LocalProposer, Store, Transaction
from flota.rpc.auth import x509_facts
from flota.rpc.auth.authentication import CertificateAuthenticator
from flota.rpc.auth.callers import Trust
from flota.rpc.auth.tokens import JoinToken, root_digest
from flota.rpc.errors import InvalidArgument, Unauthenticated
from flota.v1.objects_pb2 import Certificate, Cluster, Node, RootCa, TlsInfo
from flota.v1.specs_pb2 import CaConfig
from flota.v1.types_pb2 import NodeRole
from tests.unit.manager.roots import meet, new_root, node_of

NOW = datetime.datetime.now(datetime.UTC)
TIMEOUT = 60.0


class Stages:
    """A node certificate and the trusted roots for each stage of a rotation."""

    def __init__(self) -> None:
        root = new_root()
        self.old_root, self.old = root.certificate, node_of(root)
        rotation.begin(root, CaConfig(), NOW)
        self.both_roots, self.during = root.certificate + root.rotation.certificate, node_of(root)
        rotation.finish(root)
        self.new_root, self.after = root.certificate, node_of(root)
        self.root = root


async def test_nodes_at_adjacent_rotation_stages_trust_each_other() -> None:
    stages = Stages()
    # Workers trust only the old root until the rotation finishes. So may a manager's store after a crash.
    for mine in (stages.old, stages.during):
        for theirs, trusts in ((stages.old, stages.both_roots), (stages.during, stages.old_root)):
            assert await meet(mine, trusts, theirs, stages.old_root)
    for mine in (stages.during, stages.after):
        for theirs in (stages.during, stages.after):
            for trusts in (stages.old_root, stages.new_root):
                assert await meet(mine, stages.new_root, theirs, trusts)


async def test_the_old_root_is_untrusted_after_the_rotation() -> None:
    stages = Stages()
    assert not await meet(stages.after, stages.new_root, stages.old, stages.new_root)
    with pytest.raises(Unauthenticated):
        CertificateAuthenticator(lambda: Trust(stages.new_root))(stages.old[0])


@pytest.mark.parametrize("role", ["worker", "manager"])
def test_a_join_token_lasts_as_long_as_its_root(role: str) -> None:
    root = new_root()
    old = JoinToken.make(root.certificate)
    setattr(root.join_tokens, role, str(old))
    rotation.begin(root, CaConfig(), NOW)
    assert getattr(root.join_tokens, role) == str(old)
    rotation.finish(root)
    new = JoinToken.parse(getattr(root.join_tokens, role))
    assert new.digest == root_digest(root.certificate)
    assert new.secret != old.secret


def test_a_node_cannot_act_as_a_ca() -> None:
    """A node signs another node's certificate and puts its own certificate into the chain."""
    stages = Stages()
    request, _ = create_request()
    forged = Signer(stages.after[0], stages.after[1], stages.after[0])
    chain = forged.sign(request, "n2", NodeRole.NODE_ROLE_MANAGER, "c1")
    with pytest.raises(Unauthenticated):
        CertificateAuthenticator(lambda: Trust(stages.new_root))(chain)


def test_the_chain_during_a_rotation_has_the_roots_of_old_and_new_join_tokens() -> None:
    root = new_root()
    old = JoinToken.parse(root.join_tokens.worker).digest
    rotation.begin(root, CaConfig(), NOW)
    during, _ = node_of(root)
    assert root.join_tokens.worker.split("-")[2] == old
    rotation.finish(root)
    new = JoinToken.parse(root.join_tokens.worker).digest
    assert (new, new != old) == (root.digest, True)
    pems = [part + b"-----END CERTIFICATE-----\n" for part in during.split(b"-----END CERTIFICATE-----\n")[:-1]]
    assert {old, new} <= {root_digest(pem) for pem in pems}


async def test_a_second_rotation_supersedes_the_first_and_all_stages_trust_each_other() -> None:
    root = new_root()
    trusted, old = root.certificate, node_of(root)
    stages = [old]
    for _ in range(2):
        rotation.begin(root, CaConfig(), NOW)
        stages.append(node_of(root))
    both = trusted + root.rotation.certificate
    for mine in stages:
        for theirs in stages:
            assert await meet(mine, both, theirs, trusted)
    given_up, newest = stages[1:]
    rotation.finish(root)
    assert await meet(newest, root.certificate, newest, root.certificate)
    assert not await meet(newest, root.certificate, given_up, root.certificate)


def test_a_rotation_can_return_to_the_trusted_root() -> None:
    certificate, key = create_root("ours")
    root = RootCa(certificate=certificate, private_key=key)
    before = RootCa()
    before.CopyFrom(root)
    given = CaConfig(signing_certificate=certificate, signing_key=key)
    with pytest.raises(InvalidArgument, match="it is the root already"):
        rotation.begin(root, given, NOW)
    rotation.begin(root, CaConfig(), NOW)
    rotation.begin(root, given, NOW)
    chain, _ = node_of(root)
    assert chain.count(certificate) == 1
    rotation.finish(root)
    # Nothing has changed, including the join tokens.
    assert root == before


async def test_nodes_must_renew_again_when_the_rotation_target_changes() -> None:
    store, root = Store(), new_root()
    LocalProposer(store)
    await store.update(lambda tx: tx.create(Cluster(id="c1", root_ca=root)))
    node = Node(id="n1")
    await store.update(lambda tx: tx.create(node))
    rotator = asyncio.create_task(RootRotator(store).run())

    async def until(condition: Callable[[], bool]) -> None:
        with store.watch() as changes:
            async with asyncio.timeout(TIMEOUT):
                while not condition():
                    await changes.next()

    def stored() -> Node:
        found = store.nodes.get("n1")
        assert found is not None
        return found

    async def begin(asked: CaConfig) -> None:
        def change(tx: Transaction) -> None:
            changed = Cluster()
            changed.CopyFrom(next(iter(tx.clusters)))
            rotation.begin(changed.root_ca, asked, NOW)
            tx.update(changed)

        await store.update(change)

    async def renew() -> bytes:
        """Issue a new certificate, as the CA does at a node's request."""
        cluster = store.cluster
        assert cluster is not None
        chain, _ = node_of(cluster.root_ca)

        def change(tx: Transaction) -> None:
            changed = Node()
            changed.CopyFrom(stored())
            changed.certificate.state, changed.certificate.certificate_chain = Certificate.STATE_ISSUED, chain
            tx.update(changed)

        await store.update(change)
        return chain

    async def tell(chain: bytes) -> None:
        """Report the certificate's issuer, as a node does after installing the certificate."""
        issuer = x509_facts.read_issuer(chain)

        def change(tx: Transaction) -> None:
            changed = Node()
            changed.CopyFrom(stored())
            told = changed.description.tls_info
            told.issuer_subject, told.issuer_public_key = issuer.subject_der, issuer.public_key_der
            tx.update(changed)

        await store.update(change)

    try:
        for goes_back in (False, True):
            asked = CaConfig()
            if goes_back:
                asked.signing_certificate, asked.signing_key = root.certificate, root.private_key
            await begin(CaConfig())
            await until(lambda: stored().certificate.state == Certificate.STATE_ROTATE)
            given_up = await renew()
            await begin(asked)
            await until(lambda: stored().certificate.state == Certificate.STATE_ROTATE)
            await tell(given_up)
            chain = await renew()
            assert store.cluster is not None
            assert store.cluster.root_ca.HasField("rotation")
            await tell(chain)
            await until(lambda: store.cluster is not None and not store.cluster.root_ca.HasField("rotation"))
            assert store.cluster.root_ca.certificate in chain
            assert (store.cluster.root_ca.certificate == root.certificate) == goes_back
            root.CopyFrom(store.cluster.root_ca)
    finally:
        rotator.cancel()
        with suppress(asyncio.CancelledError):
            await rotator


async def test_a_manager_with_a_lagging_store_trusts_both_roots_until_it_catches_up() -> None:
    stages = Stages()
    store = Store()
    LocalProposer(store)
    trust = ClusterTrust(store, stages.new_root)
    behind = RootCa(certificate=stages.old_root, join_tokens=stages.root.join_tokens)
    cluster = Cluster(id="c1", root_ca=behind)
    await store.update(lambda tx: tx.create(cluster))
    assert trust().root_pem == stages.old_root + stages.new_root

    def catch_up(tx: object) -> None:
        ahead = Cluster()
        ahead.CopyFrom(store.cluster)  # type: ignore[arg-type]
        ahead.root_ca.CopyFrom(stages.root)
        tx.update(ahead)  # type: ignore[attr-defined]

    await store.update(catch_up)
    assert trust().root_pem == stages.new_root


def test_the_newest_root_is_the_one_that_a_rotation_leads_to() -> None:
    root = new_root()
    trusted, other = (
        CaConfig(signing_certificate=ca.certificate, signing_key=ca.private_key) for ca in (root, new_root())
    )
    assert [rotation.is_newest(root, asked, NOW) for asked in (trusted, other)] == [True, False]
    rotation.begin(root, other, NOW)
    assert [rotation.is_newest(root, asked, NOW) for asked in (trusted, other)] == [False, True]


async def test_a_manager_trusts_both_roots_during_a_rotation() -> None:
    root = new_root()
    rotation.begin(root, CaConfig(), NOW)
    store = Store()
    LocalProposer(store)
    await store.update(lambda tx: tx.create(Cluster(id="c1", root_ca=root)))
    assert ClusterTrust(store, root.certificate)().root_pem == root.certificate + root.rotation.certificate


def test_a_key_or_certificate_alone_begins_no_rotation() -> None:
    given = new_root()
    for asked in (CaConfig(signing_key=given.private_key), CaConfig(signing_certificate=given.certificate)):
        with pytest.raises(InvalidArgument):
            rotation.begin(new_root(), asked, NOW)


def test_a_node_of_another_root_with_the_same_name_does_not_count_as_rotated() -> None:
    root = new_root().certificate
    facts = x509_facts.read(root)
    reported = TlsInfo(issuer_subject=facts.subject_der, issuer_public_key=facts.public_key_der)
    assert x509_facts.is_issuer(root, reported)
    assert not x509_facts.is_issuer(new_root().certificate, reported)


async def test_a_rotation_that_has_ended_before_the_rotators_transaction_leaves_the_root_alone() -> None:
    store, root = Store(), new_root()
    LocalProposer(store)
    await store.update(lambda tx: tx.create(Cluster(id="c1", root_ca=root)))
    await store.update(rotation._advance)
    assert store.cluster.root_ca == root


def test_a_rotation_waits_until_a_node_uses_the_certificate_that_it_was_issued() -> None:
    root = new_root()
    rotation.begin(root, CaConfig(), NOW)
    node = Node(certificate={"certificate_chain": node_of(root)[0]})
    assert rotation.nodes_behind([node], root) == [node]
    issuer, reported = x509_facts.read(root.rotation.certificate), node.description.tls_info
    reported.issuer_subject, reported.issuer_public_key = issuer.subject_der, issuer.public_key_der
    assert rotation.nodes_behind([node], root) == []


def test_a_node_that_trusts_the_former_root_accepts_the_certificates_of_a_rotation_that_returns() -> None:
    stages = Stages()
    root = stages.root
    rotation.begin(root, CaConfig(), NOW)
    rotation.begin(root, CaConfig(signing_certificate=root.certificate, signing_key=root.private_key), NOW)
    assert CertificateAuthenticator(lambda: Trust(stages.old_root))(node_of(root)[0]).node_id == "n1"


async def test_a_node_that_has_yet_to_report_its_new_certificate_is_not_asked_to_renew_again() -> None:
    store, root = Store(), new_root()
    LocalProposer(store)
    rotation.begin(root, CaConfig(), NOW)
    node = Node(id="n1", certificate={"certificate_chain": node_of(root)[0], "state": Certificate.STATE_ISSUED})
    await store.update(lambda tx: (tx.create(Cluster(id="c1", root_ca=root)), tx.create(node)))
    await store.update(rotation._advance)
    assert store.nodes.get("n1").certificate.state == Certificate.STATE_ISSUED
