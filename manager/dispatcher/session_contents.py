"""Builds the messages of a worker's session stream: its node, the managers, and the swarm settings that it needs."""

from collections.abc import Callable

from flota.manager.dispatcher.networks.local_subnets import OfferedSubnets
from flota.manager.store import Store
from flota.specs.features import LISTS_OUTSIDE, supports
from flota.v1.dispatcher_pb2 import SessionMessage
from flota.v1.objects_pb2 import Cluster, FloatingAddress, Node
from flota.v1.specs_pb2 import ClusterSpec
from flota.v1.types_pb2 import Peer


class SessionContents:
    """`managers` and `root_ca` return the current values; `refresh` reads them."""

    def __init__(self, store: Store, managers: Callable[[], list[Peer]], root_ca: Callable[[], bytes]) -> None:
        self._store = store
        self._read_managers, self._read_root_ca = managers, root_ca
        self.managers, self._root_ca = managers(), root_ca()
        self.subnets = OfferedSubnets(store)
        self._older_nodes: set[str] = set()
        self.read_releases()

    def read_releases(self) -> None:
        """Find the nodes of the previous release, which need the lists of implicit volumes in their older form."""
        self._older_nodes = {node.id for node in self._store.nodes if not supports(node, LISTS_OUTSIDE)}

    def note_release(self, node: Node, *, is_removed: bool) -> bool:
        """Take note of a changed node. Returns whether that may change all session messages."""
        had_any = bool(self._older_nodes)
        if is_removed or supports(node, LISTS_OUTSIDE):
            self._older_nodes.discard(node.id)
        else:
            self._older_nodes.add(node.id)
        return had_any != bool(self._older_nodes)

    def _has_lists_outside(self) -> bool:
        return supports(self._store.cluster, LISTS_OUTSIDE) and not self._older_nodes

    def refresh(self) -> bool:
        """Read the managers and the root certificate again. Returns whether either has changed."""
        previous = self.managers, self._root_ca
        self.managers, self._root_ca = self._read_managers(), self._read_root_ca()
        return previous != (self.managers, self._root_ca)

    def message(self, session_id: str, node: Node) -> SessionMessage:
        cluster = self._cluster()
        return SessionMessage(
            session_id=session_id,
            node=node,
            managers=self.managers,
            root_ca=self._root_ca,
            floating_addresses=_floating_addresses(cluster, node),
            succeeds_to_floating_addresses=node.id in cluster.floating_address_successors,
            registry_mirrors=cluster.spec.registry_mirrors,
            insecure_registries=cluster.spec.insecure_registries,
            local_subnets=self.subnets.current,
            log_retention=cluster.spec.log_retention if cluster.spec.HasField("log_retention") else None,
            log_space=cluster.spec.log_space if cluster.spec.HasField("log_space") else None,
            firewall_exemptions=cluster.firewall_exemptions,
            has_lists_outside=self._has_lists_outside(),
        )

    def is_outdated(self, sent: SessionMessage, node: Node) -> bool:
        """Whether any data that the worker uses has changed since `sent`. The node's status does not count."""
        known, cluster = sent.node, self._cluster()
        return (
            known.spec != node.spec
            or known.role != node.role
            or known.certificate != node.certificate
            # A worker uses a new tunnel key only after the managers have stored it.
            or known.description.tunnel_keys != node.description.tunnel_keys
            or list(sent.managers) != self.managers
            or sent.root_ca != self._root_ca
            or list(sent.floating_addresses) != _floating_addresses(cluster, node)
            or sent.succeeds_to_floating_addresses != (node.id in cluster.floating_address_successors)
            or _registries(sent) != _registries(cluster.spec)
            or _log_limits(sent) != _log_limits(cluster.spec)
            or sent.firewall_exemptions != cluster.firewall_exemptions
            or sent.has_lists_outside != self._has_lists_outside()
            or self.subnets.current not in (None, sent.local_subnets)
        )

    def _cluster(self) -> Cluster:
        return self._store.cluster if self._store.cluster is not None else Cluster()


def affects_sessions(old: Cluster, new: Cluster) -> bool:
    """Whether a change of the cluster object changes any session message."""
    return (
        old.floating_addresses != new.floating_addresses
        or old.floating_address_successors != new.floating_address_successors
        or _registries(old.spec) != _registries(new.spec)
        or _log_limits(old.spec) != _log_limits(new.spec)
        or old.firewall_exemptions != new.firewall_exemptions
        or old.feature_level != new.feature_level
    )


def _floating_addresses(cluster: Cluster, node: Node) -> list[FloatingAddress]:
    """The floating addresses that the node may hold."""
    return [one for one in cluster.floating_addresses if one.node_id == node.id]


def _registries(settings: ClusterSpec | SessionMessage) -> tuple[list[str], list[str]]:
    return list(settings.registry_mirrors), list(settings.insecure_registries)


def _log_limits(settings: ClusterSpec | SessionMessage) -> tuple[object, object]:
    return (
        settings.log_retention if settings.HasField("log_retention") else None,
        settings.log_space if settings.HasField("log_space") else None,
    )
