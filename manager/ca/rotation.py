"""Root rotation: replaces the root CA of a running cluster. The steps are those of SwarmKit's ca/reconciler.go.

1. The rotation begins. The new root is stored next to the trusted root, which cross-signs it.
2. Every node is asked to renew its certificate, and gets one issued by the new root. Nodes that trust the old root
   accept it through the cross-signed certificate in its chain. Managers accept certificates from both roots.
3. Once every node, including any that were down, has reported such a certificate, the new root becomes the trusted
   root. The join tokens change, and nodes learn the new root over their sessions.

A different root, even the currently trusted one, may be requested during a rotation. It then becomes the new root, and
step 2 restarts.
"""

import copy
import datetime
from collections.abc import Iterable

import structlog

from flota.manager.ca.certificates import create_root, cross_sign
from flota.manager.ca.external_root import given_root
from flota.manager.store import Store, Transaction
from flota.rpc.auth import x509_facts
from flota.rpc.auth.tokens import JoinToken, root_digest
from flota.rpc.errors import InvalidArgument
from flota.specs.ids import new_id
from flota.v1.objects_pb2 import Certificate, Node, RootCa, RootRotation
from flota.v1.specs_pb2 import CaConfig

_log = structlog.get_logger("ca")


def begin(root: RootCa, asked: CaConfig, now: datetime.datetime) -> None:
    """Begin a rotation in `root`, to the root in `asked` or to a newly generated one.

    A rotation in progress is abandoned. Nodes with a certificate from the abandoned root are still accepted through the
    trusted root, and are asked to renew like the others. Rotating back to the trusted root is therefore possible.
    Raises InvalidArgument for an unusable certificate or key.
    """
    if asked.signing_certificate or asked.signing_key:
        certificate, key = given_root(asked.signing_certificate, asked.signing_key, now)
    else:
        # Use a unique name, because certificate chains are built by matching names.
        certificate, key = create_root(f"swarm-ca-{new_id()[:8]}")
    if certificate == root.certificate and not root.HasField("rotation"):
        raise InvalidArgument("invalid CA certificate: it is the root already: another one, or none, is needed")
    coming = RootRotation(certificate=certificate, private_key=key)
    if certificate == root.certificate:
        coming.cross_signed = root.cross_signed
    else:
        coming.cross_signed = cross_sign(certificate, root.certificate, root.private_key)
    root.rotation.CopyFrom(coming)


def is_newest(root: RootCa, asked: CaConfig, now: datetime.datetime) -> bool:
    """Whether the root in `asked` is the swarm's root or, during a rotation, its new root. Raises InvalidArgument."""
    certificate, _ = given_root(asked.signing_certificate, asked.signing_key, now)
    return certificate == (root.rotation.certificate or root.certificate)


def finish(root: RootCa) -> None:
    """Complete a rotation: make its new root the trusted root."""
    coming = root.rotation
    if coming.certificate == root.certificate:
        root.ClearField("rotation")
        return
    root.former_certificate = root.certificate
    root.certificate, root.private_key, root.cross_signed = coming.certificate, coming.private_key, coming.cross_signed
    root.digest = root_digest(root.certificate)
    root.join_tokens.worker = str(JoinToken.make(root.certificate))
    root.join_tokens.manager = str(JoinToken.make(root.certificate))
    root.ClearField("rotation")


class RootRotator:
    """A leader loop that drives a root rotation to completion."""

    name = "root rotator"

    def __init__(self, store: Store) -> None:
        self._store = store

    async def run(self) -> None:
        """Runs until cancelled."""
        with self._store.watch("cluster", "node") as changes:
            while True:
                cluster = self._store.cluster
                if cluster is not None and cluster.root_ca.HasField("rotation"):
                    await self._store.update(_advance)
                await changes.next()
                changes.drain()


def _advance(tx: Transaction) -> None:
    """Ask the nodes that have not renewed their certificate to do so. Finish the rotation if none are left."""
    cluster = tx.cluster
    if cluster is None or not cluster.root_ca.HasField("rotation"):
        return
    coming = cluster.root_ca.rotation.certificate
    behind = nodes_behind(tx.nodes, cluster.root_ca)
    for node in behind:
        # Skip a node that was issued a new certificate but has not reported it yet.
        if node.certificate.state != Certificate.STATE_ROTATE and not _was_issued(node, coming):
            updated = copy.deepcopy(node)
            updated.certificate.state = Certificate.STATE_ROTATE
            tx.update(updated)
    if not behind:
        changed = copy.deepcopy(cluster)
        finish(changed.root_ca)
        tx.update(changed)
        _log.info("another root certificate is trusted from now on", digest=changed.root_ca.digest)


def nodes_behind(nodes: Iterable[Node], root: RootCa) -> list[Node]:
    """Return the nodes for which the rotation in `root` waits."""
    return [node for node in nodes if not _has_rotated(node, root.rotation.certificate)]


def _has_rotated(node: Node, coming: bytes) -> bool:
    """Whether the node uses a certificate from the new root, and was not issued one from another root since."""
    return x509_facts.is_issuer(coming, node.description.tls_info) and _was_issued(node, coming)


def _was_issued(node: Node, coming: bytes) -> bool:
    """Whether the node's newest certificate was issued by the new root."""
    try:
        issuer = x509_facts.read_issuer(node.certificate.certificate_chain)
    except ValueError:
        return False
    root = x509_facts.read(coming)
    return (issuer.subject_der, issuer.public_key_der) == (root.subject_der, root.public_key_der)
