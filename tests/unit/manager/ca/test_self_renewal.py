"""A manager whose certificate expired while it was offline issues a new one to itself."""

import datetime
from pathlib import Path

import pytest
from cryptography import x509
from prometheus_client import CollectorRegistry

from flota.manager.ca.self_renewal import cluster_on_disk, sign_for_itself
from flota.manager.cluster.bootstrap import create_cluster, first_identity
from flota.manager.raft.metrics import RaftMetrics
from flota.manager.raft.node import RaftNode
from flota.manager.raft.storage import Storage
from flota.manager.raft.transport import RaftTransport
from flota.manager.store import Store
from flota.rpc.auth.authentication import CertificateAuthenticator
from flota.rpc.auth.callers import Trust
from flota.rpc.auth.identity import Identity
from flota.rpc.auth.x509_facts import lifetime
from flota.rpc.channels import node_channel
from flota.rpc.errors import FailedPrecondition
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.local_pb2 import InitRequest
from flota.v1.raft_pb2 import ConfChange, Entry, SnapshotMeta
from flota.v1.store_pb2 import StoreSnapshot

LATER = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=400)


async def manager(directory: Path, *, with_cluster: bool) -> Identity:
    """Start and stop a manager, and return its identity."""
    issued, root_key = first_identity()
    Identity.store(directory / "identity", issued.certificate_pem, issued.key_pem, issued.root_pem)
    identity, store = Identity(directory / "identity"), Store()
    raft = await RaftNode.open(
        directory / "raft",
        node_id=issued.node_id,
        address="127.0.0.1:1",
        state_machine=store,
        transport=RaftTransport(issued.node_id, lambda address: node_channel(identity, address)),
        metrics=RaftMetrics(CollectorRegistry()),
    )
    store.use(raft)
    if with_cluster:
        await store.update(
            lambda tx: create_cluster(
                tx, InitRequest(), issued.cluster_id, issued.node_id, "m1", issued.certificate_pem, issued.root_pem,
                root_key,
            )
        )  # fmt: skip
    await raft.stop()
    return identity


async def test_a_manager_that_was_offline_for_a_year_gets_a_valid_certificate(tmp_path: Path) -> None:
    identity = await manager(tmp_path, with_cluster=True)
    assert identity.certificate.not_valid_after_utc < LATER
    issued = sign_for_itself(tmp_path / "raft", (), identity, LATER)
    certificate = x509.load_pem_x509_certificate(issued.certificate_pem)
    assert certificate.not_valid_after_utc > LATER + datetime.timedelta(days=80)
    # The start time is unchanged, so other managers still take the node's role from their stores.
    assert lifetime(certificate)[0] == lifetime(identity.certificate)[0]
    caller = CertificateAuthenticator(lambda: Trust(identity.root_pem), lambda: LATER)(issued.certificate_pem)
    assert (caller.kind, caller.node_id) == (Kind.CALLER_MANAGER, identity.node_id)


async def test_a_clock_that_is_years_behind_does_not_cut_the_certificate_short(tmp_path: Path) -> None:
    identity = await manager(tmp_path, with_cluster=True)
    boot = datetime.datetime(1970, 1, 2, tzinfo=datetime.UTC)
    issued = sign_for_itself(tmp_path / "raft", (), identity, boot)
    certificate = x509.load_pem_x509_certificate(issued.certificate_pem)
    assert certificate.not_valid_before_utc < boot
    assert certificate.not_valid_after_utc == identity.certificate.not_valid_after_utc


async def test_without_the_roots_key_there_is_no_certificate(tmp_path: Path) -> None:
    identity = await manager(tmp_path, with_cluster=False)
    with pytest.raises(FailedPrecondition, match="holds no root key"):
        sign_for_itself(tmp_path / "raft", (), identity, LATER)


async def test_the_roots_key_is_found_after_the_log_was_compacted(tmp_path: Path) -> None:
    await manager(tmp_path, with_cluster=True)
    cluster = cluster_on_disk(tmp_path / "raft", ())
    storage, loaded = Storage.open(tmp_path / "raft")
    last = loaded.entries[-1]
    state = StoreSnapshot(objects=[{"cluster": cluster}]).SerializeToString()
    storage.save_snapshot(SnapshotMeta(index=last.index, term=last.term), [state])
    storage.close()
    assert cluster_on_disk(tmp_path / "raft", ()) == cluster


async def test_only_the_stores_entries_after_the_snapshot_are_read(tmp_path: Path) -> None:
    await manager(tmp_path, with_cluster=True)
    storage, loaded = Storage.open(tmp_path / "raft")
    last = loaded.entries[-1]
    # The snapshot lacks the cluster that the last entry has created.
    storage.save_snapshot(SnapshotMeta(index=last.index, term=last.term), [b""])
    change = ConfChange(changes=[{"member": {"raft_id": 2, "node_id": "m2", "address": "127.0.0.1:2"}}])
    entry = Entry(index=last.index + 1, term=last.term, type=Entry.TYPE_CONF_CHANGE, data=change.SerializeToString())
    storage.persist(None, [entry])
    storage.close()
    assert cluster_on_disk(tmp_path / "raft", ()) is None


def test_a_directory_without_a_snapshot_has_no_cluster(tmp_path: Path) -> None:
    assert cluster_on_disk(tmp_path / "raft", ()) is None
