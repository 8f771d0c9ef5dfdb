"""Lets a manager sign its own certificate, to recover after being off for longer than a certificate's lifetime.

Other managers reject an expired certificate, so the manager cannot renew through them. If all managers were off, none
could renew. However, each has the root's key in its Raft directory. Self-signing grants no new rights: the other
managers' stores decide what the manager may do (manager/access/trust.py), and the new certificate starts no later than
the previous one, so it does not count as newer.
"""

import datetime
from collections.abc import Sequence
from pathlib import Path

from flota.manager.ca.certificates import BACKDATE, Signer, create_request
from flota.manager.ca.join import IssuedIdentity
from flota.manager.ca.service import certificate_life
from flota.manager.raft.storage import Storage
from flota.manager.store import Store
from flota.rpc.auth.identity import Identity
from flota.rpc.auth.x509_facts import lifetime
from flota.rpc.errors import FailedPrecondition
from flota.v1.objects_pb2 import Cluster
from flota.v1.raft_pb2 import Entry


def sign_for_itself(
    raft: Path, unlock_keys: Sequence[bytes], identity: Identity, now: datetime.datetime
) -> IssuedIdentity:
    """Issue a new certificate to the manager that owns this Raft directory. Its manager process must not be running.

    The certificate is valid now and throughout the previous one's validity, so it survives a correction of the clock.
    Blocks. Raises StorageCorrupt, StorageLocked, OSError, FailedPrecondition (the directory has no root key).
    """
    cluster = cluster_on_disk(raft, unlock_keys)
    if cluster is None or not cluster.root_ca.private_key:
        raise FailedPrecondition(f"{raft} holds no root key")
    request, key = create_request()
    begin = min(lifetime(identity.certificate)[0], now - BACKDATE)
    life = max(certificate_life(cluster), identity.certificate.not_valid_after_utc - now)
    chain = Signer.of(cluster.root_ca).sign(
        request, identity.node_id, identity.role, cluster.id, life, begin=begin, now=now
    )
    return IssuedIdentity(identity.node_id, cluster.id, identity.role, chain, key, identity.root_pem)


def cluster_on_disk(raft: Path, unlock_keys: Sequence[bytes]) -> Cluster | None:
    """Read the cluster object from a Raft directory.

    Uncommitted entries are included, which is harmless for the root.
    """
    storage, loaded = Storage.open(raft, unlock_keys)
    try:
        store = Store()
        if loaded.snapshot.index:
            store.restore(storage.state(), loaded.snapshot.index)
        for entry in loaded.entries:
            if entry.index > loaded.snapshot.index and entry.type == Entry.TYPE_NORMAL and entry.data:
                store.apply(entry.index, entry.data)
        return store.cluster
    finally:
        storage.close()
