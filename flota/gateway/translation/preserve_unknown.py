"""Keeps the fields of the swarm's spec that Docker's lacks when a Docker client reads, changes and writes it. For
services, flota.specs.docker_json does the same (`keep_ours`). Pure.
"""

from __future__ import annotations

from flota.gateway.translation.fields import Fields
from flota.v1.specs_pb2 import ClusterSpec


def keep_swarm_unknown_to_docker(asked: ClusterSpec, given: Fields, stored: ClusterSpec) -> None:
    """Copy from the stored spec the fields that are not in the request because no Docker client knows them."""
    if not given.has("Strategy"):
        asked.strategy = stored.strategy
    if not given.has("Rebalance"):
        asked.rebalance = stored.rebalance
    if not given.has("LostAfter") and stored.HasField("lost_after"):
        asked.lost_after.CopyFrom(stored.lost_after)
    if not given.has("VolumeOnLoss"):
        asked.volume_on_loss = stored.volume_on_loss
    if not given.has("VolumeMoveRate"):
        asked.volume_move_rate = stored.volume_move_rate
    if not given.has("Acme") and stored.HasField("acme"):
        asked.acme.CopyFrom(stored.acme)
    if not given.has("FloatingAddresses"):
        asked.floating_addresses[:] = stored.floating_addresses
    if not given.has("InternalDomains"):
        asked.internal_domains[:] = stored.internal_domains
    if not given.has("TrustedProxies"):
        asked.trusted_proxies[:] = stored.trusted_proxies
    if not given.has("FrontDoorConstraints"):
        asked.front_door_constraints[:] = stored.front_door_constraints
    if not given.has("EncryptNetworks"):
        asked.encryption.encrypt_networks = stored.encryption.encrypt_networks
    if stored.HasField("dashboard"):
        port = asked.dashboard.port if given.has("DashboardPort") else stored.dashboard.port
        asked.dashboard.CopyFrom(stored.dashboard)
        asked.dashboard.port = port
    if not given.has("AllowedRegistries"):
        asked.allowed_registries[:] = stored.allowed_registries
    if not given.has("RegistryMirrors"):
        asked.registry_mirrors[:] = stored.registry_mirrors
    if not given.has("InsecureRegistries"):
        asked.insecure_registries[:] = stored.insecure_registries
    if not given.has("RequiredSignatures"):
        del asked.required_signatures[:]
        asked.required_signatures.extend(stored.required_signatures)
    if not given.part("Raft").has("ReadLease") and stored.raft.HasField("read_lease"):
        asked.raft.read_lease.CopyFrom(stored.raft.read_lease)
