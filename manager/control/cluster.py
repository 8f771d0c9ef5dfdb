"""The cluster: its spec, its join tokens."""

import copy
import datetime
from collections.abc import Iterable
from ipaddress import ip_interface
from typing import Any

from flota.manager.access.audit import describing
from flota.manager.ca import rotation
from flota.manager.cluster.bootstrap import default_spec
from flota.manager.control.base import ControlBase
from flota.manager.controllers.floating_addresses.leases import fits
from flota.manager.operations.admission.spec_limits import check_log_patterns
from flota.manager.operations.images.signatures import check_required
from flota.manager.operations.networks.subnets import change_subnets
from flota.manager.operations.networks.tunnels import check_tunnels
from flota.manager.operations.operation import check_version
from flota.manager.operations.rules import check_cluster_spec
from flota.manager.operations.swarm.dashboard import admit_dashboard
from flota.manager.store import Transaction
from flota.rpc.auth.tokens import JoinToken
from flota.rpc.auth.unlock_keys import new_unlock_key, unlock_key_text
from flota.rpc.errors import FailedPrecondition, InvalidArgument, Unsupported
from flota.specs import features
from flota.specs.networks.firewall_exemptions import end_exemption
from flota.specs.nodes.node_names import node_name
from flota.v1.control_pb2 import (
    GetClusterRequest,
    GetClusterResponse,
    GetJoinTokensRequest,
    GetJoinTokensResponse,
    GetUnlockKeyRequest,
    GetUnlockKeyResponse,
    UpdateClusterRequest,
    UpdateClusterResponse,
)
from flota.v1.objects_pb2 import Cluster
from flota.v1.specs_pb2 import CaConfig

# The maximum number of subnets listed in an error.
_FEW = 5


class ClusterCalls(ControlBase):
    """The cluster-wide RPCs."""

    async def GetCluster(self, request: GetClusterRequest, context: Any) -> GetClusterResponse:
        """The cluster, without keys and tokens."""
        await self._fresh()
        return GetClusterResponse(cluster=self._the_cluster())

    async def UpdateCluster(self, request: UpdateClusterRequest, context: Any) -> UpdateClusterResponse:
        """Update the spec, or rotate join tokens or the unlock key.

        Raises OutOfSequence, InvalidArgument, Unsupported.
        """
        if request.HasField("spec"):
            check_cluster_spec(request.spec)
        elif not (
            request.HasField("subnets")
            or request.enforce_firewall
            or request.rotate_worker_token
            or request.rotate_manager_token
            or request.rotate_unlock_key
        ):
            raise InvalidArgument("the request has neither a cluster spec nor a token or key to rotate")

        now = datetime.datetime.fromtimestamp(self._clock.now(), datetime.UTC)

        def change(tx: Transaction) -> None:
            stored = tx.cluster
            if stored is None:
                raise FailedPrecondition("this swarm is not set up yet")
            check_version("the cluster", request.version, stored.meta.version)
            changed = copy.deepcopy(stored)
            if request.HasField("spec"):
                name = request.spec.annotations.name
                if name and name != stored.spec.annotations.name:
                    raise Unsupported(f"the cluster cannot be renamed to {name!r}")
                check_log_patterns(request.spec.default_log_driver, [stored.spec.default_log_driver])
                for feature in features.used_by(request.spec, stored.spec):
                    tx.check_feature(feature)
                check_required(request.spec)
                check_tunnels(tx, request.spec.node_tunnels, stored.spec.node_tunnels)
                known = stored.spec.floating_addresses
                _check_floating_addresses(tx, (one for one in request.spec.floating_addresses if one not in known))
                changed.spec.CopyFrom(default_spec(request.spec))
                # A spec that omits these fields must not turn a protection off.
                changed.spec.volume_on_loss = request.spec.volume_on_loss or stored.spec.volume_on_loss
                changed.spec.node_tunnels = request.spec.node_tunnels or stored.spec.node_tunnels
                admit_dashboard(tx, changed, stored)
                _rotate_root(changed, request.spec.ca, stored.spec.ca, now)
            if request.HasField("subnets"):
                change_subnets(tx, changed, request.subnets)
            for ports in request.enforce_firewall if stored.firewall_exemptions.ports else ():
                end_exemption(changed.firewall_exemptions, ports)
            tokens, root = changed.root_ca.join_tokens, changed.root_ca.certificate
            if request.rotate_worker_token:
                tokens.worker = str(JoinToken.make(root))
            if request.rotate_manager_token:
                tokens.manager = str(JoinToken.make(root))
            set_unlock_key(changed, request.rotate_unlock_key)
            tx.update(changed)

        await self._commit(describing(change))
        return UpdateClusterResponse(cluster=self._the_cluster())

    async def GetJoinTokens(self, request: GetJoinTokensRequest, context: Any) -> GetJoinTokensResponse:
        """Return the join tokens and the managers' addresses, the leader's first."""
        await self._fresh()
        members = sorted(self._members(), key=lambda member: (not member.leader, not member.reachable, member.raft_id))
        return GetJoinTokensResponse(
            tokens=self._the_cluster().root_ca.join_tokens,
            addresses=[member.address for member in members if member.address],
        )

    async def GetUnlockKey(self, request: GetUnlockKeyRequest, context: Any) -> GetUnlockKeyResponse:
        """The key that a locked manager asks for; empty when autolock is off."""
        await self._fresh()
        key = self._the_cluster().unlock_key
        return GetUnlockKeyResponse(unlock_key=unlock_key_text(key) if key else "")

    def _the_cluster(self) -> Cluster:
        cluster = self._store.cluster
        if cluster is None:
            raise FailedPrecondition("this swarm is not set up yet")
        return cluster


def _check_floating_addresses(tx: Transaction, addresses: Iterable[str]) -> None:
    """Raises InvalidArgument for an address that is a node's own, or is in no node's subnet."""
    for address in addresses:
        ip = str(ip_interface(address).ip)
        owner = next((node for node in tx.nodes if node.status.address == ip), None)
        if owner is not None:
            name = node_name(owner)
            raise InvalidArgument.of("floating address", address, f"it is the own address of node {name}")
        if not any(fits(address, node.description.subnets) for node in tx.nodes):
            subnets = sorted({subnet for node in tx.nodes for subnet in node.description.subnets})[:_FEW]
            known = ", ".join(subnets) or "none that is known"
            raise InvalidArgument.of("floating address", address, f"no node is in its subnet; nodes are in {known}")


def set_unlock_key(cluster: Cluster, rotate: bool) -> None:
    """Create, rotate or clear the unlock key to match the spec.

    Raises FailedPrecondition if there is none to rotate.
    """
    if not cluster.spec.encryption.auto_lock_managers:
        if rotate:
            raise FailedPrecondition("there is no unlock key to rotate: autolock is off (swarm update --autolock)")
        cluster.unlock_key = b""
    elif rotate or not cluster.unlock_key:
        cluster.unlock_key = new_unlock_key()


def _rotate_root(cluster: Cluster, asked: CaConfig, stored: CaConfig, now: datetime.datetime) -> None:
    """Begin a rotation of the root if `asked` wants one. Raises InvalidArgument."""
    is_given = bool(asked.signing_certificate or asked.signing_key)
    if asked.force_rotate != stored.force_rotate or (is_given and not rotation.is_newest(cluster.root_ca, asked, now)):
        rotation.begin(cluster.root_ca, asked, now)
    cluster.spec.ca.signing_certificate = cluster.spec.ca.signing_key = b""
