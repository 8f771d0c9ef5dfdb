"""The configurations for a node's child processes, from the node's current state."""

from typing import TYPE_CHECKING

from flota.v1.process_pb2 import ManagerConfig, WorkerConfig

if TYPE_CHECKING:
    from flota.node.node import Node


def worker_config(node: "Node") -> WorkerConfig:
    """The worker's current configuration."""
    options, paths = node.options, node.paths
    config = WorkerConfig(
        hostname=node.hostname,
        state_directory=str(paths.state),
        run_directory=str(paths.run),
        socket=str(paths.child_socket("worker")),
        metrics_address=options.worker_metrics,
        cgroup_parent=options.cgroup_parent,
        engine_labels=options.engine_labels,
        generic_resources=options.generic_resources,
        insecure_registries=options.insecure_registries,
        image_max_age_seconds=int(options.image_max_age),
        image_disk_high=options.image_disk[0],
        image_disk_low=options.image_disk[1],
    )
    if (users := options.subordinate_ids()) is not None:
        config.users.CopyFrom(users)
    if node.record is not None and node.identity is not None:
        config.node_id = node.identity.node_id
        config.identity_directory = str(paths.open_identity)
        # A manager that is joining answers only when it is a voter: until then its worker asks the others.
        config.managers.extend(node.other_managers() if node.operation == "join" else node.manager_addresses())
        config.join_addresses.extend(node.record.join_addresses)
        config.data_path_address = node.record.data_path_address
        config.data_path_port = node.record.data_path_port
    return config


def manager_config(node: "Node") -> ManagerConfig:
    """The manager's current configuration."""
    record, identity, paths = node.record, node.identity, node.paths
    assert record is not None
    assert identity is not None
    config = ManagerConfig(
        node_id=identity.node_id,
        cluster_id=identity.cluster_id,
        hostname=node.hostname,
        identity_directory=str(paths.open_identity),
        unlock_keys=node.keys.unlock_keys,
        raft_directory=str(paths.raft),
        socket=str(paths.child_socket("manager")),
        listen_address=record.listen_address,
        advertise_address=record.advertise_address,
        metrics_address=node.options.manager_metrics,
        join_addresses=node.other_managers(),
        credential_helpers=node.options.credential_helpers,
    )
    if node.bootstrap is not None:
        config.init.CopyFrom(node.bootstrap.request)
        config.root_key = node.bootstrap.root_key
        if node.bootstrap.restore_file is not None:
            config.restore_file = str(node.bootstrap.restore_file)
            config.restore_index = node.bootstrap.restore_index
    return config
