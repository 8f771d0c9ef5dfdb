"""Bootstraps a new cluster: the cluster object with its root CA and tokens, the first node, and two networks.

The first manager creates them in one transaction. The daemon calls `first_identity` beforehand, because a manager needs
its certificate to start.
"""

import copy
from datetime import UTC, datetime

from google.protobuf.duration_pb2 import Duration

from flota.manager.ca.certificates import NODE_LIFE, Signer, create_request, create_root
from flota.manager.ca.external_root import given_root
from flota.manager.ca.join import IssuedIdentity
from flota.manager.store import Transaction
from flota.rpc.auth.tokens import JoinToken, root_digest
from flota.rpc.auth.unlock_keys import new_unlock_key
from flota.specs.features import LEVEL
from flota.specs.ids import new_id
from flota.specs.messages.command_lines import shell_words
from flota.specs.networks.address_ranges import Range, parsed
from flota.specs.networks.network_options import DEFAULT_NETWORK, apply_default
from flota.specs.networks.small_mtu import keep_ipv6
from flota.specs.networks.subnets import DEFAULT_LENGTH, DEFAULT_POOLS, INGRESS_SUBNET, Pools, overlap, spare_range
from flota.specs.nodes.reboots import is_pending
from flota.v1.local_pb2 import InitRequest
from flota.v1.objects_pb2 import Certificate, Cluster, Network, Node
from flota.v1.reboots_pb2 import NodeReboot
from flota.v1.specs_pb2 import CaConfig, ClusterSpec
from flota.v1.types_pb2 import Driver, IpamConfig, NodeRole, NodeTunnels, OnLoss

CLUSTER_NAME = "default"
INGRESS_NETWORK = "ingress"
DEFAULT_DATA_PATH_PORT = 4789
# Docker's default is 5 s. flota's heartbeats cause no store writes, so it can detect a dead node sooner.
DEFAULT_HEARTBEAT_SECONDS = 1
# The number of networks in a new cluster: ingress and the default network.
_FIRST_NETWORKS = 2


def first_identity(asked: CaConfig | None = None) -> tuple[IssuedIdentity, bytes]:
    """Return the first manager's identity and the root key as PEM. The root CA comes from `asked`, or is generated.

    Raises InvalidArgument.
    """
    if asked is not None and (asked.signing_certificate or asked.signing_key):
        root_pem, root_key = given_root(asked.signing_certificate, asked.signing_key, datetime.now(UTC))
    else:
        root_pem, root_key = create_root()
    request_pem, key_pem = create_request()
    node_id, cluster_id = new_id(), new_id()
    chain = Signer(root_pem, root_key).sign(request_pem, node_id, NodeRole.NODE_ROLE_MANAGER, cluster_id)
    identity = IssuedIdentity(node_id, cluster_id, NodeRole.NODE_ROLE_MANAGER, chain, key_pem, root_pem)
    return identity, root_key


def default_spec(asked: ClusterSpec) -> ClusterSpec:
    """Return the requested spec with all defaults filled in. They are Docker's, except for the heartbeat period."""
    spec = copy.deepcopy(asked)
    spec.annotations.name = CLUSTER_NAME
    if not spec.orchestration.HasField("task_history_retention_limit"):
        spec.orchestration.task_history_retention_limit = 5
    if not spec.dispatcher.HasField("heartbeat_period"):
        spec.dispatcher.heartbeat_period.CopyFrom(Duration(seconds=DEFAULT_HEARTBEAT_SECONDS))
    if not spec.ca.HasField("node_cert_expiry"):
        spec.ca.node_cert_expiry.FromTimedelta(NODE_LIFE)
    spec.raft.snapshot_interval = spec.raft.snapshot_interval or 10_000
    spec.raft.log_entries_for_slow_followers = spec.raft.log_entries_for_slow_followers or 500
    return spec


def create_cluster(
    tx: Transaction, init: InitRequest, cluster_id: str, node_id: str, hostname: str, certificate_pem: bytes,
    root_pem: bytes, root_key: bytes,
) -> None:  # fmt: skip
    """Fill an empty store. Does nothing when there is a cluster already (a restart in the middle of `init`)."""
    if len(tx.clusters):
        return
    cluster = Cluster(
        id=cluster_id,
        spec=default_spec(init.spec),
        address_pools=_pools(init),
        has_named_pools=any(":" not in pool for pool in init.address_pools),
        subnet_length=init.subnet_length or DEFAULT_LENGTH,
        data_path_port=init.data_path_port or DEFAULT_DATA_PATH_PORT,
        feature_level=LEVEL,
    )
    cluster.spec.node_tunnels = cluster.spec.node_tunnels or NodeTunnels.NODE_TUNNELS_ALWAYS
    cluster.spec.volume_on_loss = cluster.spec.volume_on_loss or OnLoss.ON_LOSS_WAIT
    cluster.firewall_exemptions.SetInParent()
    cluster.spec.ca.signing_certificate = cluster.spec.ca.signing_key = b""
    cluster.root_ca.certificate = root_pem
    cluster.root_ca.private_key = root_key
    cluster.root_ca.digest = root_digest(root_pem)
    cluster.root_ca.join_tokens.worker = str(JoinToken.make(root_pem))
    cluster.root_ca.join_tokens.manager = str(JoinToken.make(root_pem))
    if cluster.spec.encryption.auto_lock_managers:
        cluster.unlock_key = new_unlock_key()
    tx.create(cluster)

    tx.create(_first_node(init, node_id, hostname, certificate_pem))

    ingress = Network(id=new_id())
    ingress.spec.annotations.name = INGRESS_NETWORK
    ingress.spec.driver.CopyFrom(Driver(name="overlay"))
    ingress.spec.ingress = True
    # Published ports are also reachable over IPv6.
    ingress.spec.ipv6_enabled = True
    if subnet := _ingress_subnet(Pools.of(cluster), parsed(init.address_ranges)):
        ingress.spec.ipam.append(IpamConfig(subnet=str(subnet)))

    default = Network(id=new_id())
    default.spec.annotations.name = DEFAULT_NETWORK
    default.spec.driver.CopyFrom(Driver(name="overlay"))
    default.spec.ipv6_enabled = any(":" in pool for pool in cluster.address_pools)
    # The first node's worker has not reported its description yet.
    first = Node()
    first.description.data_path_address, first.description.reach.mtu = init.data_path_address, init.data_path_mtu
    for network in (ingress, default):
        apply_default(network.spec, cluster.spec)
        keep_ipv6(network, cluster, [first])
        tx.create(network)


def _pools(init: InitRequest) -> list[str]:
    """Return the requested address pools, with a default IPv4 pool added if there is none."""
    asked = list(init.address_pools)
    if any(":" not in pool for pool in asked):
        return asked
    ranges, length = parsed(init.address_ranges), init.subnet_length or DEFAULT_LENGTH
    if Pools(tuple(parsed(DEFAULT_POOLS)), length).have_free_subnets(_FIRST_NETWORKS, ranges) or not overlap(
        parsed(DEFAULT_POOLS), ranges
    ):
        return [*DEFAULT_POOLS, *asked]
    # The default pools are taken, for example because a VPN routes all of 10.0.0.0/8.
    spare = spare_range(ranges, min(16, length - 2))
    return [*([str(spare)] if spare else DEFAULT_POOLS), *asked]


def _ingress_subnet(pools: Pools, ranges: list[Range]) -> Range | None:
    """The subnet that the ingress network asks for; None leaves the choice to the allocator."""
    if pools.contain(INGRESS_SUBNET) and not overlap([INGRESS_SUBNET], ranges):
        return INGRESS_SUBNET
    if pools.have_free_subnets(_FIRST_NETWORKS + 1, ranges):
        return None
    # The pools have too few free subnets to spare one for ingress, so choose a subnet outside them.
    return spare_range([*ranges, *pools.ranges], INGRESS_SUBNET.prefixlen)


def pool_warnings(init: InitRequest) -> list[str]:
    """Return a warning if the first node's addresses and routes leave no free subnet in the pools."""
    pools, ranges = (
        Pools(tuple(parsed(_pools(init))), init.subnet_length or DEFAULT_LENGTH),
        parsed(init.address_ranges),
    )
    found = overlap(pools.of_version(4), ranges)
    if found is None or pools.have_free_subnets(1, ranges):
        return []
    return [
        f"the address pool {found[0]} collides with {found[1]}, an address or route of this node: tasks cannot reach "
        "machines there. To fix it: "
        f"flota swarm update --default-addr-pool {shell_words(spare_range(ranges) or 'SUBNET')}"
    ]


def _first_node(init: InitRequest, node_id: str, hostname: str, certificate_pem: bytes) -> Node:
    node = Node(id=node_id, role=NodeRole.NODE_ROLE_MANAGER)
    node.spec.desired_role = NodeRole.NODE_ROLE_MANAGER
    node.spec.availability = init.availability
    node.description.hostname = hostname
    # Record the address ranges now: the first networks get subnets before the worker reports its description.
    node.description.address_ranges.extend(init.address_ranges)
    node.certificate.CopyFrom(
        Certificate(role=node.role, state=Certificate.STATE_ISSUED, certificate_chain=certificate_pem)
    )
    return node


def take_over(tx: Transaction, init: InitRequest, node_id: str, hostname: str, certificate_pem: bytes) -> None:
    """Make this node the only manager of a cluster that was restored from a backup."""
    if tx.nodes.get(node_id) is None:
        tx.create(_first_node(init, node_id, hostname, certificate_pem))
    begin_anew(tx, node_id)


def restored_identity(cluster: Cluster) -> IssuedIdentity:
    """Issue an identity for a new manager, using the root key of a cluster from a backup."""
    root_pem = cluster.root_ca.certificate
    request_pem, key_pem = create_request()
    node_id, role = new_id(), NodeRole.NODE_ROLE_MANAGER
    chain = Signer.of(cluster.root_ca).sign(request_pem, node_id, role, cluster.id)
    return IssuedIdentity(node_id, cluster.id, role, chain, key_pem, root_pem, cluster.data_path_port)


def begin_anew(tx: Transaction, node_id: str) -> None:
    """Demote all other managers after a forced new cluster, so that they are workers if they ever return."""
    _stop_reboots(tx)
    for node in list(tx.nodes):
        if node.id == node_id or NodeRole.NODE_ROLE_MANAGER not in (node.role, node.spec.desired_role):
            continue
        changed = copy.deepcopy(node)
        changed.role = changed.spec.desired_role = NodeRole.NODE_ROLE_WORKER
        changed.certificate.state = Certificate.STATE_ROTATE
        changed.ClearField("manager_status")
        tx.update(changed)


def _stop_reboots(tx: Transaction) -> None:
    """Stop a reboot queue that predates the restore. Marking one reboot as failed empties the queue."""
    unfinished = (node for node in tx.nodes if is_pending(node) or node.reboot.phase == NodeReboot.PHASE_FAILED)
    if (first := max(unfinished, key=lambda node: node.reboot.phase, default=None)) is not None:
        changed = copy.deepcopy(first)
        changed.reboot.phase, changed.reboot.message = NodeReboot.PHASE_FAILED, "the swarm was restored meanwhile"
        tx.update(changed)
