"""Stored objects in the format of Docker's API (moby api/swagger.yaml), for API responses and `inspect`.

Fields that Docker lacks are added under names in the same style.
"""

import base64
from collections.abc import Iterable, Mapping, Sequence

from flota.specs.docker_api.docker_json import to_json
from flota.specs.docker_api.shapes import Json, head, named, some
from flota.specs.docker_api.shown_spec import service_spec, task_spec
from flota.specs.docker_api.values import time_of, word
from flota.specs.ids import container_id
from flota.specs.logs import log_drivers
from flota.specs.networks.mac_addresses import mac_of
from flota.specs.networks.network_options import IPVLAN
from flota.specs.services.replicas import replicas_of
from flota.specs.task_states import short_name, task_name
from flota.v1 import objects_pb2 as objects
from flota.v1 import types_pb2 as types
from flota.v1.control_pb2 import ServiceStatus

type Networks = Mapping[str, objects.Network]
# Docker's defaults.
ELECTION_TICK, HEARTBEAT_TICK = 10, 1
# The plugins that every node reports.
PLUGINS = [
    *({"Type": "Log", "Name": name} for name in log_drivers.NAMES),
    *({"Type": "Network", "Name": name} for name in ("ipvlan", "macvlan", "overlay")),
    {"Type": "Volume", "Name": "local"},
]


# --- services and tasks ---------------------------------------------------------------------------------------------


def service(service: objects.Service) -> Json:
    """GET /services/{id}"""
    shape = head(service) | {"Spec": service_spec(service.spec)}
    if service.spec.autoscale.max_replicas:
        # Show the autoscaler's current replica count, because Docker's client waits until exactly that many tasks run.
        shape["Spec"]["Mode"] = {"Replicated": {"Replicas": replicas_of(service)}}
    if service.HasField("repeated_spec_version") and service.repeated_spec_version == service.spec_version:
        shape["PreviousSpec"] = service_spec(service.spec)
    elif service.HasField("previous_spec"):
        shape["PreviousSpec"] = service_spec(service.previous_spec)
    shape["Endpoint"] = some(
        Spec=to_json(service.endpoint.spec if service.HasField("endpoint") else service.spec.endpoint),
        Ports=[to_json(each) for each in service.endpoint.ports],
        VirtualIPs=[{"NetworkID": vip.network_id, "Addr": vip.address} for vip in service.endpoint.virtual_ips],
    )
    if service.update_status.state:
        status = service.update_status
        shape["UpdateStatus"] = some(
            State=word(types.UpdateStatus.State.Name(status.state), "STATE_", "_"),
            StartedAt=time_of(status, "started_at") if status.HasField("started_at") else None,
            CompletedAt=time_of(status, "completed_at") if status.HasField("completed_at") else None,
            Message=status.message,
            Failure=status.failure or None,
        )
    if service.HasField("job_status"):
        shape["JobStatus"] = {
            "JobIteration": {"Index": service.job_status.iteration.index},
            "LastExecution": time_of(service.job_status, "last_execution"),
        }
    return shape


def service_status(status: ServiceStatus) -> Json:
    """ServiceStatus of GET /services?status=true"""
    return {
        "RunningTasks": status.running_tasks,
        "DesiredTasks": status.desired_tasks,
        "CompletedTasks": status.completed_tasks,
    }


def task(task: objects.Task, networks: Networks | None = None) -> Json:
    """GET /tasks/{id}. Given `networks` (by id), the task's networks are included in full, as in Docker."""
    status = task.status
    shape: Json = head(task) | {
        "Labels": {},
        "Spec": task_spec(task.spec),
        "ServiceID": task.service_id,
        **some(Slot=task.slot or None, NodeID=task.node_id),
        "Status": some(
            Timestamp=time_of(status, "timestamp"),
            State=short_name(status.state).lower(),
            Message=status.message,
            Err=status.error,
        ),
        "DesiredState": short_name(task.desired_state).lower(),
    }
    if status.HasField("container"):
        container = status.container
        shape["Status"]["ContainerStatus"] = {
            "ContainerID": container_id(task.id),
            "PID": container.pid,
            "ExitCode": container.exit_code,
        } | some(OOMKilled=container.oom_killed or None, LocalRestarts=container.local_restarts or None)
    shape["Status"]["PortStatus"] = some(Ports=[to_json(each) for each in status.ports.ports])
    shape |= some(
        NetworksAttachments=[
            {"Network": _network_of(each.network_id, networks or {}), "Addresses": list(each.addresses)}
            for each in task.networks
            if not _is_for_routes(task, each.network_id, networks or {})
        ],
        GenericResources=[to_json(each) for each in task.assigned_generic],
    )
    if task.HasField("job_iteration"):
        shape["JobIteration"] = {"Index": task.job_iteration.index}
    return shape


def _is_for_routes(task: objects.Task, network_id: str, networks: Networks) -> bool:
    """Whether the task is on the ingress network only for the reverse proxy.

    Such an attachment is hidden. Docker would not have it, and Traefik, which picks any of a task's addresses, cannot
    reach the task on that network.
    """
    is_published = any(not port.publish_mode for port in task.endpoint.spec.ports)
    return network_id in networks and networks[network_id].spec.ingress and not is_published


def _network_of(id: str, networks: Networks) -> Json:
    known = networks.get(id)
    if known is None:
        return {"ID": id}
    spec = named(known.spec.annotations) | {
        "DriverConfiguration": {"Name": known.spec.driver.name or "overlay"},
        "Attachable": known.spec.attachable,
        "Ingress": known.spec.ingress,
        "Internal": known.spec.internal,
        "IPv6Enabled": known.spec.ipv6_enabled,
        "Scope": "swarm",
    }
    driver = {"Name": known.spec.driver.name or "overlay", "Options": _network_options(known)}
    return head(known) | {
        "Spec": spec,
        "DriverState": driver,
        "IPAMOptions": {"Driver": {"Name": "default"}, "Configs": _task_ipam(known)},
    }


# --- nodes ----------------------------------------------------------------------------------------------------------


def node(node: objects.Node) -> Json:
    """GET /nodes/{id}"""
    description = node.description
    shape = head(node) | {
        "Spec": named(node.spec.annotations)
        | {"Role": role(node.spec.desired_role), "Availability": availability(node.spec.availability)}
        | some(ReservedFor=node.spec.reserved_for),
        "Description": {
            "Hostname": description.hostname,
            "Platform": to_json(description.platform),
            "Resources": {
                "NanoCPUs": description.resources.nano_cpus,
                "MemoryBytes": description.resources.memory_bytes,
            }
            | some(GenericResources=[to_json(each) for each in description.resources.generic]),
            "Engine": {"EngineVersion": description.engine.version}
            | some(Labels=dict(description.engine.labels))
            | {"Plugins": PLUGINS},
        }
        # flota's own fields: the node's WireGuard implementation for encrypted networks, its reserved memory, its
        # resource pressures, and the devices that can be the parent of a macvlan or ipvlan network.
        | some(
            WireGuard=description.wireguard,
            SystemReserveBytes=description.system_reserve_bytes,
            Pressures=[word(types.NodePressure.Name(one), "NODE_PRESSURE_") for one in description.pressures],
            NetworkDevices=list(description.network_devices),
        ),
        "Status": some(
            State=word(types.NodeState.Name(node.status.state), "NODE_STATE_"),
            Message=node.status.message,
            Addr=node.status.address,
        ),
    }
    if node.HasField("usage"):
        usage = node.usage
        # flota's own field: resource usage from the node's last heartbeat.
        shape["Usage"] = {
            "MeasuredAt": time_of(usage, "measured_at"),
            "CPU": round(usage.cpu, 4),
            "Load": usage.load,
            "MemoryBytes": {"Total": usage.memory_total, "Available": usage.memory_available},
            "DiskBytes": {"Total": usage.disk_total, "Available": usage.disk_available},
            "Inodes": {"Total": usage.inodes_total, "Available": usage.inodes_available},
            "Pids": {"Limit": usage.pids_limit, "Used": usage.pids},
            "Containers": usage.containers,
            "RoundTripMs": usage.round_trip_ms,
        }
    if description.HasField("tls_info"):
        tls = description.tls_info
        shape["Description"]["TLSInfo"] = {
            "TrustRoot": tls.trust_root.decode(errors="replace"),
            "CertIssuerSubject": base64.b64encode(tls.issuer_subject).decode(),
            "CertIssuerPublicKey": base64.b64encode(tls.issuer_public_key).decode(),
        }
    if node.HasField("manager_status"):
        manager = node.manager_status
        shape["ManagerStatus"] = some(
            Leader=manager.leader or None, Reachability=reachability(manager.reachability), Addr=manager.address
        )
    return shape


def role(role: types.NodeRole.ValueType) -> str:
    """manager or worker"""
    return word(types.NodeRole.Name(role), "NODE_ROLE_")


def availability(value: types.NodeAvailability.ValueType) -> str:
    """active, pause or drain"""
    return word(types.NodeAvailability.Name(value), "NODE_AVAILABILITY_")


def reachability(value: objects.ManagerStatus.Reachability.ValueType) -> str:
    """reachable, unreachable or unknown"""
    return word(objects.ManagerStatus.Reachability.Name(value), "REACHABILITY_")


# --- networks, secrets, configs, cluster ----------------------------------------------------------------------------


def network_scope(network: objects.Network) -> str:
    """swarm, or local for a network of a single node."""
    return "local" if network.local or network.spec.driver.name in ("bridge", "host", "null") else "swarm"


def network(network: objects.Network) -> Json:
    """GET /networks/{id}. Unlike other swarm objects, a network has no Spec: Id and Name are at the top level."""
    spec = network.spec
    return {
        "Name": spec.annotations.name,
        "Id": network.id,
        "Created": time_of(network.meta, "created_at"),
        "Scope": network_scope(network),
        "Driver": spec.driver.name or "overlay",
        "EnableIPv4": True,
        "EnableIPv6": spec.ipv6_enabled,
        "IPAM": {"Driver": "default", "Options": dict(spec.ipam_options) or None, "Config": _ipam(network)},
        "Internal": spec.internal,
        "Attachable": spec.attachable,
        "Ingress": spec.ingress,
        "ConfigFrom": {"Network": ""},
        "ConfigOnly": False,
        "Containers": None,
        "Options": _network_options(network),
        "Labels": dict(spec.annotations.labels),
    }


def _network_options(network: objects.Network) -> dict[str, str]:
    options = dict(network.spec.driver.options)
    if network.vni:
        options.setdefault("com.docker.network.driver.overlay.vxlanid_list", str(network.vni))
    return options


def _ipam(network: objects.Network) -> list[Json]:
    return [
        some(Subnet=pool.subnet, IPRange=pool.range, Gateway=pool.gateway, AuxiliaryAddresses=dict(pool.reserved))
        for pool in network.ipam or network.spec.ipam
    ]


def _task_ipam(network: objects.Network) -> list[Json]:
    """Return the pools as a task shows them: there, Docker calls IPRange Range."""
    return [pool | some(Range=pool.get("IPRange")) for pool in _ipam(network)]


def endpoints(network: objects.Network, tasks: Iterable[objects.Task]) -> Json:
    """The Containers field of GET /networks/{id}: the tasks that are on the network, by container id."""
    return {
        container_id(task.id): {
            "Name": task_name(task),
            "EndpointID": endpoint_id(task.id, network.id),
            "MacAddress": mac_on(network, each.addresses[0]),
            "IPv4Address": next((one for one in each.addresses if ":" not in one), ""),
            "IPv6Address": next((one for one in each.addresses if ":" in one), ""),
        }
        for task in tasks
        for each in task.networks
        if each.network_id == network.id and each.addresses
    }


def network_services(
    network: objects.Network, services: Sequence[objects.Service], tasks: Iterable[objects.Task]
) -> Json:
    """Services of GET /networks/{id}?verbose=true: services on the network, with the addresses of their tasks."""
    made: dict[str, Json] = {}
    for service in services:
        addresses = {each.network_id: each.address.partition("/")[0] for each in service.endpoint.virtual_ips}
        if network.id in addresses or any(each.target == network.id for each in service.spec.task.networks):
            made[service.id] = {"VIP": addresses.get(network.id, ""), "Ports": [], "LocalLBIndex": 0, "Tasks": []}
    for task in tasks:
        for each in task.networks:
            if each.network_id == network.id and each.addresses and task.service_id in made:
                address = each.addresses[0].partition("/")[0]
                made[task.service_id]["Tasks"].append(
                    {"Name": task_name(task), "EndpointID": endpoint_id(task.id, network.id), "EndpointIP": address}
                )
    names = {service.id: service.spec.annotations.name for service in services}
    return {names[id]: entry for id, entry in made.items()}


def network_peers(nodes: Iterable[objects.Node], tasks: Iterable[objects.Task]) -> list[Json]:
    """Peers of GET /networks/{id}: the nodes that tasks of the network are on."""
    on = {task.node_id for task in tasks}
    return [{"Name": node.description.hostname, "IP": node.status.address} for node in nodes if node.id in on]


def secret(secret: objects.Secret) -> Json:
    """GET /secrets/{id}"""
    spec = named(secret.spec.annotations)
    if secret.spec.template_driver:
        spec["Templating"] = {"Name": secret.spec.template_driver}
    return head(secret) | {"Spec": spec}


def config(config: objects.Config) -> Json:
    """GET /configs/{id}"""
    spec = named(config.spec.annotations) | {"Data": base64.b64encode(config.spec.data).decode()}
    if config.spec.template_driver:
        spec["Templating"] = {"Name": config.spec.template_driver}
    return head(config) | {"Spec": spec}


def _tls_info(root: objects.RootCa) -> Json:
    """The root CA that nodes trust, and the issuer of new certificates: the new root during a rotation."""
    from cryptography import x509
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

    shape: Json = {"TrustRoot": root.certificate.decode(errors="replace")}
    if signs := root.rotation.certificate or root.certificate:
        issuer = x509.load_pem_x509_certificate(signs)
        key = issuer.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        shape["CertIssuerSubject"] = base64.b64encode(issuer.subject.public_bytes()).decode()
        shape["CertIssuerPublicKey"] = base64.b64encode(key).decode()
    return shape


def cluster(cluster: objects.Cluster) -> Json:
    """GET /swarm, without anything secret."""
    spec = to_json(cluster.spec)
    spec["Raft"] = {"ElectionTick": ELECTION_TICK, "HeartbeatTick": HEARTBEAT_TICK} | spec["Raft"]
    spec.setdefault("Orchestration", {"TaskHistoryRetentionLimit": 5})
    spec.setdefault("TaskDefaults", {})
    return head(cluster) | {
        "Spec": spec,
        "TLSInfo": _tls_info(cluster.root_ca),
        "RootRotationInProgress": cluster.root_ca.HasField("rotation"),
        "DefaultAddrPool": list(cluster.address_pools),
        "SubnetSize": cluster.subnet_length,
        "DataPathPort": cluster.data_path_port,
    }


def mac_on(network: objects.Network | None, address: str) -> str:
    """Return the MAC of a container with `address` on a network. Empty for ipvlan, which uses the node's MAC."""
    return "" if network is not None and network.spec.driver.name == IPVLAN else mac_of(address)


def endpoint_id(task_id: str, network_id: str) -> str:
    """Return the id of a task's endpoint. It is never empty, which clients would read as "not connected"."""
    # Imported lazily: hashlib loads OpenSSL, which the CLI's read commands do not need.
    import hashlib

    return hashlib.sha256(f"{task_id} {network_id}".encode()).hexdigest()
