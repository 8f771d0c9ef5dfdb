"""Keys of the Compose Specification that have no effect in a swarm. Each is reported once, with the services using it.

docs/reference/compose.md has the same table for users.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from flota.specs.findings import Finding, Severity
from flota.specs.networks.network_options import HOST, NONE
from flota.specs.networks.shared_mode import is_shared
from flota.specs.syntax.security_options import security_options
from flota.stacks.compose.tree import Map
from flota.stacks.translation.gpus import is_gpu, overridden_gpus
from flota.stacks.translation.locations import place_of
from flota.stacks.translation.protections import is_seccomp
from flota.stacks.translation.scheduling import SPREAD_OVER_NODES

_MACHINE = "it applies only to standalone containers"
_KERNEL = "tasks have no such setting"

# Key of a service → why it has no effect here.
SERVICE_KEYS: dict[str, str] = {
    "annotations": "tasks have labels, not annotations",
    "attach": "nothing is attached; see flota service logs",
    "blkio_config": _KERNEL,
    "build": "image: is run as it is; flota stack deploy --build builds it",
    "cgroup": _KERNEL,
    "cgroup_parent": _KERNEL,
    "cgroupns_mode": _KERNEL,
    "cpu_count": "only Windows has it; use deploy.resources.limits.cpus",
    "cpu_percent": "only Windows has it; use deploy.resources.limits.cpus",
    "cpu_period": "use deploy.resources.limits.cpus",
    "cpu_quota": "use deploy.resources.limits.cpus",
    "cpu_rt_period": _KERNEL,
    "cpu_rt_runtime": _KERNEL,
    "cpu_shares": "use deploy.resources.reservations.cpus",
    "cpuset": _MACHINE,
    "credential_spec": "only Windows has it",
    "develop": "it is for development on one machine",
    "device_cgroup_rules": "use devices:",
    "domainname": "use hostname: with dots",
    "expose": "all ports are open between the services of a network",
    "external_links": "use networks: and aliases:",
    "isolation": "only Windows has it",
    "mac_address": _MACHINE,
    "models": "no models are run here",
    "oom_kill_disable": _KERNEL,
    "provider": "image: is run",
    "pull_policy": "a worker pulls what it does not have",
    "pull_refresh_after": "a worker pulls what it does not have",
    "runtime": "the node decides",
    "storage_opt": _MACHINE,
    "use_api_socket": "tasks get no Docker API socket",
}
_ATTACHMENT_KEYS: dict[str, str] = {
    "gw_priority": "the node chooses the gateway",
    "interface_name": "interfaces are named by the node",
    "ipv6_address": "only an IPv4 address can be fixed",
    "link_local_ips": _KERNEL,
    "mac_address": "the swarm allocates addresses",
    "priority": "networks are attached in the order of their names",
}
# Without these keys, the application does the same.
_HINTS = {
    "annotations",
    "attach",
    "cpu_count",
    "cpu_percent",
    "credential_spec",
    "deploy.placement.preferences",
    "develop",
    "expose",
    "isolation",
    "ports.app_protocol",
    "volumes.consistency",
}
# Without these, it differs in ways that rarely matter.
_NOTES = {
    "blkio_config",
    "cgroup_parent",
    "cpu_shares",
    "depends_on.restart",
    "domainname",
    "ipam.options",
    "network_mode: bridge",
    "networks.priority",
    "oom_kill_disable",
    "pull_policy",
    "pull_refresh_after",
    "volumes.bind.selinux",
}
_SEVERITIES = dict.fromkeys(_HINTS, Severity.HINT) | dict.fromkeys(_NOTES, Severity.NOTE)


def ignored_keys(tree: Map) -> list[Finding]:
    """Return a finding for each valid key that has no effect in a swarm, at the line of its first use."""
    users: dict[str, list[str]] = {}
    reasons: dict[str, str] = {}
    for where, key, reason in _found(tree):
        users.setdefault(key, []).append(where)
        reasons[key] = reason
    findings = []
    for key in sorted(users):
        path = key.partition(":")[0]
        kind, _, name = users[key][0].rpartition(" ")
        section = tree.get(f"{kind or 'service'}s")
        place = tree.place_of(path) if section is None else place_of(section, name, path)
        text = f"{key} ({_listed(users[key])}) is ignored: {reasons[key]}"
        severity = _SEVERITIES.get(key, _SEVERITIES.get(path, Severity.WARNING))
        findings.append(Finding(text, severity, file=place.file, line=place.line))
    return findings


def _found(tree: Mapping[str, Any]) -> Iterator[tuple[str, str, str]]:
    for name, service in tree.get("services", {}).items():
        for key in service:
            if key in SERVICE_KEYS and service[key] not in (False, [], {}, ""):
                yield name, key, SERVICE_KEYS[key]
        if (mode := service.get("network_mode", "")) == NONE:
            if service.get("ports"):
                yield name, "ports", "the service has network_mode: none"
        elif mode not in ("", HOST) and not is_shared(mode):
            yield name, f"network_mode: {mode}", "use networks:"
        for key in ("entrypoint", "command"):
            if key in service and not service[key]:
                yield name, f"{key}: []", "the image's value is used, because a task cannot clear it"
        for option in security_options(service.get("security_opt", ())).unknown:
            if not is_seccomp(option):
                yield name, f"security_opt: {option}", _KERNEL
        for attachment in service.get("networks", {}).values():
            for key in attachment:
                if key in _ATTACHMENT_KEYS:
                    yield name, f"networks.{key}", _ATTACHMENT_KEYS[key]
        for mount in service.get("volumes", ()):
            if "selinux" in mount.get("bind", {}):
                yield name, "volumes.bind.selinux", "nodes relabel nothing"
            if "consistency" in mount:
                yield name, "volumes.consistency", "it means nothing on Linux"
        for port in service.get("ports", ()):
            if "app_protocol" in port:
                yield name, "ports.app_protocol", "the routing mesh does not inspect connections"
        for preference in service.get("deploy", {}).get("placement", {}).get("preferences", ()):
            if preference["spread"] in SPREAD_OVER_NODES:
                reason = "tasks are dealt evenly over nodes anyway"
                yield name, f"deploy.placement.preferences: spread: {preference['spread']}", reason
        reservations = service.get("deploy", {}).get("resources", {}).get("reservations", {})
        if not all(map(is_gpu, reservations.get("devices", ()))):
            yield name, "deploy.resources.reservations.devices", "nodes offer GPUs only; use generic_resources"
        if key := overridden_gpus(service):
            yield name, key, "another key sets the number of GPUs"
        if any(depends.get("restart") for depends in service.get("depends_on", {}).values()):
            yield name, "depends_on.restart", "an update of one service leaves the others alone"
    for name, network in tree.get("networks", {}).items():
        if network.get("enable_ipv4") is False:
            yield f"network {name}", "enable_ipv4: false", "networks have IPv4"
        if network.get("ipam", {}).get("options"):
            yield f"network {name}", "ipam.options", "the swarm allocates addresses"
    for name, secret in tree.get("secrets", {}).items():
        if "driver_opts" in secret:
            yield f"secret {name}", "driver_opts", "secrets have no drivers"
    if tree.get("models"):
        yield "the file", "models", SERVICE_KEYS["models"]


def _listed(names: list[str]) -> str:
    unique = list(dict.fromkeys(names))
    return ", ".join(unique[:5]) + (f" and {len(unique) - 5} more" if len(unique) > 5 else "")
