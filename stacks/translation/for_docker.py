"""Adapts an exported stack to Docker's tools, for the way back. Pure.

`docker stack deploy` validates a file against version 3 of the Compose format, which rejects every key that it lacks.
"""

from collections.abc import Collection, Mapping
from typing import Any

from flota.specs.messages.command_lines import shell_words
from flota.specs.syntax.units import parse_size
from flota.stacks.translation.exporting import Exported
from flota.stacks.translation.to_compose import Tree

# A key that maps to None is kept with all that is below it. The keys of a list apply to each of its entries.
type Keys = Mapping[str, Keys | None]


def _whole(names: str) -> dict[str, Keys | None]:
    return dict.fromkeys(names.split())


_UPDATE = _whole("parallelism delay failure_action monitor max_failure_ratio order")
_DEPLOY: Keys = _whole("mode endpoint_mode replicas labels restart_policy") | {
    "update_config": _UPDATE,
    "rollback_config": _UPDATE,
    "placement": _whole("constraints preferences max_replicas_per_node"),
    "resources": {"limits": _whole("cpus memory pids"), "reservations": _whole("cpus memory generic_resources")},
}
_MOUNT: Keys = _whole("type source target read_only") | {
    "bind": _whole("propagation"),
    "volume": _whole("nocopy"),
    "tmpfs": _whole("size"),
}
_SERVICE: Keys = _whole(
    "cap_add cap_drop command configs depends_on devices dns dns_search entrypoint environment extra_hosts hostname "
    "image init ipc labels logging networks pid privileged read_only secrets security_opt shm_size stdin_open "
    "stop_grace_period stop_signal sysctls tmpfs tty ulimits user userns_mode working_dir"
) | {
    "deploy": _DEPLOY,
    "healthcheck": _whole("disable interval retries test timeout start_period start_interval"),
    "ports": _whole("mode target published protocol"),
    "volumes": _MOUNT,
}
_ATTACHMENT = _whole("aliases ipv4_address ipv6_address")
_NETWORK = _whole("name driver driver_opts external internal attachable labels") | {
    "ipam": {"config": _whole("subnet")}
}


def without_digests(exported: Exported, images: Collection[str]) -> None:
    """Name these images by their tags alone. Docker cannot find an image by its ID in the place of a digest."""
    for service in exported.tree["services"].values():
        if service["image"] in images:
            service["image"] = service["image"].partition("@")[0]
        for mount in service.get("volumes", ()):
            if mount["type"] == "image" and mount["source"] in images:
                mount["source"] = mount["source"].partition("@")[0]
    for name in sorted({image.partition("@")[0] for image in images}):
        exported.warnings.append(
            f"no registry has confirmed image {name}: flota image save {shell_words(name)} | docker load"
        )


def for_swarm(exported: Exported) -> None:
    """Rewrite the file for `docker stack deploy`, with a warning for each key that is left out."""
    tree = exported.tree
    del tree["name"]
    for name, service in tree["services"].items():
        _respell(service)
        dropped = _keep(service, _SERVICE)
        for network, attachment in service.get("networks", {}).items():
            dropped += _keep(attachment, _ATTACHMENT, f"networks.{network}.")
        _warn(exported, f"service {name}", dropped)
    for name, network in tree.get("networks", {}).items():
        _warn(exported, f"network {name}", _keep(network, _NETWORK))
    for key, config in tree.get("configs", {}).items():
        if config.pop("content", None) is not None:
            config["file"] = f"./{key}"
            exported.warnings.append(f"config {key}: Docker Swarm needs its content in the file ./{key}")


def _respell(service: Tree) -> None:
    """Convert the values that version 3 writes differently."""
    if "depends_on" in service:
        service["depends_on"] = list(service["depends_on"])
    if "extra_hosts" in service:
        service["extra_hosts"] = [entry.replace("=", ":", 1) for entry in service["extra_hosts"]]
    for port in service.get("ports", ()):
        if "published" in port:
            port["published"] = int(port["published"])
    for reference in (*service.get("secrets", ()), *service.get("configs", ())):
        if "mode" in reference:
            reference["mode"] = int(reference["mode"], 8)
    for resources in service.get("deploy", {}).get("resources", {}).values():
        resources.update({key: str(resources[key]) for key in ("cpus", "memory") if key in resources})
    for key in ("update_config", "rollback_config"):
        if "max_failure_ratio" in (config := service.get("deploy", {}).get(key, {})):
            config["max_failure_ratio"] = float(config["max_failure_ratio"])
    for mount in service.get("volumes", ()):
        if isinstance(size := mount.get("tmpfs", {}).get("size"), str):
            mount["tmpfs"]["size"] = parse_size(size)


def _keep(value: Any, keys: Keys, path: str = "") -> list[str]:
    """Remove all other keys, and return their paths."""
    if isinstance(value, list):
        return [dropped for entry in value for dropped in _keep(entry, keys, path)]
    dropped = []
    for key in list(value):
        if key not in keys:
            del value[key]
            dropped.append(f"{path}{key}")
        elif (below := keys[key]) is not None:
            dropped += _keep(value[key], below, f"{path}{key}.")
    return dropped


def _warn(exported: Exported, subject: str, dropped: list[str]) -> None:
    if dropped:
        exported.warnings.append(f"{subject}: Docker Swarm lacks {', '.join(dict.fromkeys(dropped))}")
