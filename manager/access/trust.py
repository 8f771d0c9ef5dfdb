"""What this manager's server trusts now, according to the store: the root, join tokens, the roles of nodes."""

import datetime

from flota.manager.store import Store
from flota.rpc.auth.callers import Trust
from flota.rpc.auth.tokens import JoinToken, join_authority
from flota.rpc.auth.x509_facts import validity
from flota.v1.objects_pb2 import Certificate, Cluster, RootCa
from flota.v1.types_pb2 import NodeRole


class ClusterTrust:
    """Called at every handshake and every call (rpc.servers), so it gives the same object while nothing changed."""

    def __init__(self, store: Store, root_pem: bytes) -> None:
        """`root_pem` is what this node itself trusts.

        It counts until the store knows the cluster, for a joining manager must be called back by then, and beside what
        the store has: after a loss of power that may be of before the root was replaced.
        """
        self._store = store
        self._root_pem = root_pem
        self._seen: Cluster | None = None
        self._trust = Trust(root_pem, role_now=self.role_now)
        # Deriving an authority from a token costs key arithmetic, and tokens change rarely.
        self._authorities: dict[str, bytes] = {}

    def __call__(self) -> Trust:
        cluster = self._store.cluster
        if cluster is not None and cluster is not self._seen:
            self._seen = cluster
            self._trust = self._read(cluster)
        return self._trust

    def _read(self, cluster: Cluster) -> Trust:
        tokens = cluster.root_ca.join_tokens
        roles = {tokens.worker: NodeRole.NODE_ROLE_WORKER, tokens.manager: NodeRole.NODE_ROLE_MANAGER}
        self._authorities = {
            token: self._authorities.get(token) or join_authority(JoinToken.parse(token)) for token in roles
        }
        return Trust(
            root_pem=self._roots(cluster.root_ca),
            joiners=tuple((self._authorities[token], role) for token, role in roles.items()),
            removed_nodes=frozenset(cluster.removed_nodes),
            role_now=self.role_now,
            users=dict(cluster.users),
            invited=tuple(user.invitation.authority for user in cluster.users.values() if user.HasField("invitation")),
            former_root_pem=cluster.root_ca.former_certificate if cluster.users else b"",
        )

    def role_now(
        self, node_id: str, role: "NodeRole.ValueType", begin: datetime.datetime
    ) -> "NodeRole.ValueType | None":
        """The role of a node whose certificate gives it `role`, and is good since `begin`.

        None when this store does not know. Each certificate stands in the store before its node has it (ca/service.py),
        so a newer one shows that this manager's store is behind: it was away, say, and today's managers were workers
        then.
        """
        node = self._store.nodes.get(node_id)
        if node is None:
            return None
        if node.role != role and begin > begin_of(node.certificate):
            return None
        return node.role

    def _roots(self, root: RootCa) -> bytes:
        """While the root is being replaced, nodes have certificates of both."""
        if self._root_pem in (root.certificate, root.rotation.certificate):
            # The store knows the cluster: from here on only the store counts.
            self._root_pem = b""
        return root.certificate + root.rotation.certificate + self._root_pem


def begin_of(certificate: Certificate) -> datetime.datetime:
    """Since when a node's certificate is good. Without one, no other is newer."""
    if not certificate.certificate_chain:
        return datetime.datetime.max.replace(tzinfo=datetime.UTC)
    return validity(certificate.certificate_chain)[0]
