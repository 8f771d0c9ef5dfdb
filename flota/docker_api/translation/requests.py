"""Requests of Docker's clients → flota's specs: the inverse of responses.py.

Docker's fields that flota lacks are ignored when their value changes nothing, and refused otherwise. Raises
InvalidArgument and Unsupported with the field's path, its value and what is allowed.
"""

from flota.docker_api.translation.containers import refuse_unsupported
from flota.docker_api.translation.fields import UINT64, Fields
from flota.docker_api.translation.unsupported import refuse_of_network
from flota.rpc.errors import InvalidArgument, Unsupported
from flota.specs.docker_api.docker_json import from_json
from flota.specs.docker_api.responses import ELECTION_TICK, HEARTBEAT_TICK
from flota.v1 import specs_pb2 as specs
from flota.v1 import types_pb2 as types

# --- services -----------------------------------------------------------------------------------------------------


def service_spec(given: Fields) -> specs.ServiceSpec:
    """The spec of POST /services/create and /services/{id}/update."""
    task = given.part("TaskTemplate")
    runtime = task.text("Runtime")
    for name in ("PluginSpec", "NetworkAttachmentSpec"):
        if task.has(name):
            raise Unsupported(f"{task.at(name)} is not supported: flota's tasks are containers")
    if runtime not in ("", "container"):
        raise Unsupported(f"invalid {task.at('Runtime')} {runtime!r}: flota's tasks are containers")
    refuse_unsupported(task.part("ContainerSpec"))
    spec = specs.ServiceSpec()
    from_json(given, spec)
    spec.annotations.SetInParent()
    spec.task.container.SetInParent()
    set_apparmor(task.part("ContainerSpec"), spec.task.container)
    if not spec.task.networks:
        # Old clients send Networks at the top level of the spec.
        for each in given.parts("Networks"):
            from_json(each, spec.task.networks.add())
    _mode(given.part("Mode"), spec)
    return spec


def replace_network_check(given: Fields, container: specs.ContainerSpec) -> None:
    """Clear flota's HTTP or TCP health check if the request sets a test command (or NONE) instead.

    Docker's clients do not know the HTTP and TCP fields, so the caller has copied them from the stored spec.
    """
    check, health = given.part("Healthcheck"), container.healthcheck
    if health.test and not (check.has("HTTP") or check.has("TCP")):
        health.http, health.tcp = "", 0


def set_apparmor(given: Fields, container: specs.ContainerSpec) -> None:
    """Apply Docker's AppArmor mode, `disabled` or `default`. `default` also re-confines an unconfined service."""
    mode = given.part("Privileges").part("AppArmor").text("Mode")
    if mode == "disabled":
        container.apparmor = "unconfined"
    elif mode == "default" and container.apparmor == "unconfined":
        container.apparmor = ""


def named(given: Fields) -> types.Annotations:
    """Name and labels."""
    return types.Annotations(name=given.text("Name"), labels=given.labels("Labels"))


def _mode(given: Fields, spec: specs.ServiceSpec) -> None:
    names = ("Replicated", "Global", "ReplicatedJob", "GlobalJob")
    present = [name for name in names if given.has(name)]
    if len(present) > 1:
        raise InvalidArgument.of(given.path, " and ".join(present), f"one of {', '.join(names)} is needed")
    match present[0] if present else "Replicated":
        case "Replicated":
            spec.replicated.SetInParent()
            replicated = given.part("Replicated")
            if replicated.has("Replicas"):
                spec.replicated.replicas = replicated.number("Replicas", UINT64)
        case "Global":
            getattr(spec, "global").SetInParent()
        case "ReplicatedJob":
            job = given.part("ReplicatedJob")
            spec.replicated_job.SetInParent()
            # Docker's API runs one task at a time by default. A stored 0 means all at once, as on the command line.
            spec.replicated_job.max_concurrent = job.number("MaxConcurrent", UINT64) if job.has("MaxConcurrent") else 1
            spec.replicated_job.total_completions = job.number("TotalCompletions", UINT64)
        case _:
            spec.global_job.SetInParent()


# --- nodes, files, networks, the cluster --------------------------------------------------------------------------


def node_spec(given: Fields) -> specs.NodeSpec:
    """POST /nodes/{id}/update"""
    return specs.NodeSpec(
        annotations=named(given),
        desired_role=given.choice("Role", types.NodeRole),
        availability=given.choice("Availability", types.NodeAvailability),
        reserved_for=given.text("ReservedFor"),
    )


def secret_spec(given: Fields) -> specs.SecretSpec:
    """POST /secrets/create"""
    return specs.SecretSpec(
        annotations=named(given), data=given.data("Data"), template_driver=_template_driver(given, "secret")
    )


def config_spec(given: Fields) -> specs.ConfigSpec:
    """POST /configs/create"""
    return specs.ConfigSpec(
        annotations=named(given), data=given.data("Data"), template_driver=_template_driver(given, "config")
    )


def _template_driver(given: Fields, kind: str) -> str:
    if given.has("Driver"):
        raise Unsupported(f"invalid Driver {given.part('Driver').text('Name')!r}: {kind} drivers are not supported")
    return given.part("Templating").text("Name")


def network_spec(given: Fields) -> specs.NetworkSpec:
    """POST /networks/create"""
    refuse_of_network(given)
    ipam = given.part("IPAM")
    options = given.labels("Options")
    if "encrypted" in options and options["encrypted"].lower() in ("", "1", "t", "true"):
        options = options | {"encrypted": ""}
    spec = specs.NetworkSpec(
        annotations=named(given),
        ipv6_enabled=given.flag("EnableIPv6"),
        internal=given.flag("Internal"),
        attachable=given.flag("Attachable"),
        ingress=given.flag("Ingress"),
        ipam_options=ipam.labels("Options"),
        ipam=[
            types.IpamConfig(
                subnet=each.text("Subnet"),
                range=each.text("IPRange"),
                gateway=each.text("Gateway"),
                reserved=each.labels("AuxiliaryAddresses"),
            )
            for each in ipam.parts("Config")
        ],
    )
    if (name := given.text("Driver")) or options:
        spec.driver.CopyFrom(types.Driver(name=name, options=options))
    return spec


def cluster_spec(given: Fields) -> specs.ClusterSpec:
    """The Spec of POST /swarm/init, and POST /swarm/update."""
    authority = given.part("CAConfig")
    if authority.items("ExternalCAs"):
        raise Unsupported("invalid CAConfig.ExternalCAs: the swarm's managers sign its certificates")
    spec = specs.ClusterSpec()
    from_json(given, spec)
    spec.annotations.SetInParent()
    # Docker's default ticks are stored as unset.
    if spec.raft.election_tick == ELECTION_TICK:
        spec.raft.election_tick = 0
    if spec.raft.heartbeat_tick == HEARTBEAT_TICK:
        spec.raft.heartbeat_tick = 0
    if not spec.raft.ByteSize():
        spec.ClearField("raft")
    spec.ca.signing_certificate = authority.text("SigningCACert").encode()
    spec.ca.signing_key = authority.text("SigningCAKey").encode()
    spec.volume_move_rate = given.number("VolumeMoveRate", UINT64)
    return spec
