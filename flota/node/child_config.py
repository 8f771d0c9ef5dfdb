"""The configurations for a node's child processes, from the node's current state."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from flota.node.addresses import advertised
from flota.node.options import DaemonOptions
from flota.node.paths import NodePaths
from flota.node.reboot_command import reboot_command
from flota.rpc.auth.identity import Identity
from flota.v1.local_pb2 import InitRequest
from flota.v1.process_pb2 import ManagerConfig, NodeRecord, WorkerConfig


@dataclass(frozen=True)
class BootstrapOptions:
    """Options for creating a cluster. They are passed only to the first manager, on its first start."""

    request: InitRequest
    root_key: bytes
    # A StoreSnapshot file with the initial state, and the Raft index at which it was taken.
    restore_file: Path | None = None
    restore_index: int = 0


def worker_config(
    options: DaemonOptions,
    paths: NodePaths,
    hostname: str,
    record: NodeRecord | None,
    identity: Identity | None,
    managers: Sequence[str],
) -> WorkerConfig:
    """Return the worker's configuration. `record` and `identity` are None for a machine outside a cluster."""
    config = WorkerConfig(
        hostname=hostname,
        state_directory=str(paths.state),
        run_directory=str(paths.run),
        socket=str(paths.child_socket("worker")),
        session_socket=str(paths.child_socket("session")),
        metrics_address=options.worker_metrics,
        cgroup_parent=options.cgroup_parent,
        engine_labels=options.engine_labels,
        generic_resources=options.generic_resources,
        insecure_registries=options.insecure_registries,
        image_max_age_seconds=int(options.image_max_age),
        image_disk_high=options.image_disk[0],
        image_disk_low=options.image_disk[1],
        reboot_command=reboot_command(options.reboot_command),
    )
    if (users := options.subordinate_ids()) is not None:
        config.users.CopyFrom(users)
    if record is not None and identity is not None:
        config.node_id = identity.node_id
        config.identity_directory = str(paths.open_identity)
        config.managers.extend(managers)
        config.join_addresses.extend(record.join_addresses)
        config.data_path_address = record.data_path_address
        config.moved_at = 0 if record.advertise_name else record.moved_at
        config.confirmed_at = record.confirmed_at
        config.data_path_port = record.data_path_port
    return config


def manager_config(
    options: DaemonOptions,
    paths: NodePaths,
    hostname: str,
    record: NodeRecord,
    identity: Identity,
    bootstrap: BootstrapOptions | None,
) -> ManagerConfig:
    """The manager's configuration, without its listen address, its unlock keys and the other managers' addresses."""
    config = ManagerConfig(
        node_id=identity.node_id,
        cluster_id=identity.cluster_id,
        hostname=hostname,
        identity_directory=str(paths.open_identity),
        raft_directory=str(paths.raft),
        socket=str(paths.child_socket("manager")),
        session_socket=str(paths.child_socket("session")),
        advertise_address=advertised(record),
        resolved_advertise_address=record.advertise_address,
        metrics_address=options.manager_metrics,
        credential_helpers=options.credential_helpers,
        cgroup_parent=options.cgroup_parent,
    )
    if bootstrap is not None:
        config.init.CopyFrom(bootstrap.request)
        config.root_key = bootstrap.root_key
        if bootstrap.restore_file is not None:
            config.restore_file = str(bootstrap.restore_file)
            config.restore_index = bootstrap.restore_index
    return config
