"""Formats a local container, a task's or a standalone one, for Docker's container list. Pure."""

import json
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from flota.base.durations import duration_in_words
from flota.specs import ids
from flota.specs.containers.container_labels import container_labels
from flota.specs.containers.container_settings import command_words, entrypoint_words
from flota.specs.docker_api.responses import endpoint_id, mac_on
from flota.specs.docker_api.shapes import some
from flota.specs.docker_api.values import word
from flota.specs.networks.network_options import HOST, SHARED
from flota.specs.task_states import is_terminal, task_name
from flota.v1.containers_pb2 import PlainContainer
from flota.v1.objects_pb2 import Network, Task
from flota.v1.types_pb2 import ContainerHealth, Mount, PortConfig, TaskState

type Json = dict[str, Any]
STATUSES = ("created", "running", "exited", "restarting", "removing", "paused", "dead")


_CHECKED = {
    "none": "",
    "starting": " (health: starting)",
    "healthy": " (healthy)",
    "unhealthy": " (unhealthy)",
}


class Local(NamedTuple):
    """A container on this machine. `plain` is set if it is a standalone container."""

    task: Task
    plain: PlainContainer | None = None
    # The image id (sha256:…) and the path of the log file. Each is empty if unknown.
    image_id: str = ""
    log_path: str = ""
    # None without a health check.
    health: ContainerHealth | None = None
    paused: bool = False
    # The ports (PORT/PROTOCOL) that the image or the create request exposes.
    exposed: tuple[str, ...] = ()
    # The command and its arguments. They come from the image if the spec has none.
    program: tuple[str, ...] = ()
    # The image's name, or its id if the name in the spec now refers to another image.
    image_name: str = ""


def container_id(task: Task) -> str:
    """Return the container id that Docker's clients see for a task."""
    return ids.container_id(task.id)


def status(local: Local) -> str:
    """created, running, paused, restarting or exited"""
    task, plain = local.task, local.plain
    if local.paused:
        return "paused"
    if plain is not None and plain.restarting:
        return "restarting"
    if is_terminal(task) and (plain is None or plain.HasField("started_at")):
        return "exited"
    return (
        "running" if TaskState.TASK_STATE_STARTING <= task.status.state <= TaskState.TASK_STATE_RUNNING else "created"
    )


def exists(task: Task) -> bool:
    """Whether a container was ever created for a service's task."""
    return task.status.state >= TaskState.TASK_STATE_READY and task.status.state != TaskState.TASK_STATE_REJECTED


def health(local: Local) -> str:
    """Return healthy, unhealthy, starting or none. As in Docker, a stopped container is unhealthy."""
    if local.health is None:
        return "none"
    if is_terminal(local.task):
        return "unhealthy"
    return word(ContainerHealth.State.Name(local.health.state), "STATE_")


def program(task: Task, image: Mapping[str, Any]) -> tuple[Any, Any]:
    """Return the entrypoint and command from the spec, falling back to `image` (the image's `config` section).

    If the spec has an entrypoint, the image's command is ignored.
    """
    spec = task.spec.container
    command = command_words(spec.args or (None if spec.command else image.get("Cmd")))
    inherited = None if spec.no_entrypoint else image.get("Entrypoint")
    return entrypoint_words(spec.command or inherited) or None, command or None


def listed(local: Local, networks: Mapping[str, Network], now: float) -> Json:
    """Return one entry of GET /containers/json. `now` is in Unix seconds."""
    task, plain = local.task, local.plain
    since = task.status.timestamp.seconds
    state = status(local)
    started = plain.started_at.seconds if plain is not None else since
    words = {
        "created": "Created",
        "running": f"Up {duration_in_words(now - started)}",
        "paused": f"Up {duration_in_words(now - started)} (Paused)",
        "restarting": f"Restarting ({task.status.container.exit_code}) {duration_in_words(now - since)} ago",
        "exited": f"Exited ({task.status.container.exit_code}) {duration_in_words(now - since)} ago",
    }[state]
    checked = health(local)
    return {
        "Id": container_id(task),
        "Names": [f"/{task_name(task)}"],
        "Image": local.image_name or task.spec.container.image,
        "ImageID": local.image_id,
        "Command": " ".join(
            [*local.program[:1], *(f"'{each}'" if " " in each else each for each in local.program[1:])]
        ),
        "Created": task.meta.created_at.seconds,
        "Ports": ports(local),
        "Labels": container_labels(task),
        "State": state,
        "Status": words if state != "running" else words + _CHECKED[checked],
        "HostConfig": {"NetworkMode": network_mode(task), **some(Annotations=annotations(local))},
        "NetworkSettings": {"Networks": endpoints(task, networks)},
        "Mounts": mounts(task),
    }


def as_asked(plain: PlainContainer | None, part: str) -> Json:
    """Return the remembered fields of the request's Config or HostConfig; empty for a task."""
    return json.loads(plain.asked).get(part, {}) if plain is not None and plain.asked else {}


def annotations(local: Local) -> Mapping[str, str]:
    found: Mapping[str, str] = as_asked(local.plain, "HostConfig").get("Annotations", {})
    return found


def only_exposed(local: Local) -> list[str]:
    """Return the exposed but unpublished ports. Empty unless the container runs in its own network namespace."""
    mode = network_mode(local.task)
    if status(local) not in ("running", "paused") or mode == HOST or mode.startswith(SHARED):
        return []
    published = {(port["PrivatePort"], port["Type"]) for port in _published(local.task)}
    each = ((port, *port.partition("/")[::2]) for port in local.exposed)
    return [port for port, number, kind in each if number.isdigit() and (int(number), kind or "tcp") not in published]


def ports(local: Local) -> list[Json]:
    """Return the container's host-published and exposed ports. Routing mesh ports belong to the service instead."""
    exposed = (port.partition("/") for port in only_exposed(local))
    return _published(local.task) + [{"PrivatePort": int(number), "Type": kind or "tcp"} for number, _, kind in exposed]


def _published(task: Task) -> list[Json]:
    return [
        {
            "IP": port.host_address or "0.0.0.0",
            "PrivatePort": port.target_port,
            "PublicPort": port.published_port,
            "Type": word(PortConfig.Protocol.Name(port.protocol), "PROTOCOL_"),
        }
        for port in task.status.ports.ports
    ]


def mounts(task: Task, places: Mapping[str, str] | None = None) -> list[Json]:
    """Return the task's mounts. `places` maps volume names to their directories on this machine."""
    directories = places or {}
    return [
        {
            "Type": word(Mount.Type.Name(mount.type), "TYPE_"),
            **({"Name": mount.source, "Driver": "local"} if mount.type == Mount.TYPE_VOLUME else {}),
            "Source": directories.get(mount.source, mount.source),
            "Destination": mount.target,
            "Mode": "ro" if mount.read_only and mount.type == Mount.TYPE_BIND else "",
            "RW": not mount.read_only,
            "Propagation": _propagation(mount),
        }
        for mount in task.spec.container.mounts
    ]


def _propagation(mount: Mount) -> str:
    if mount.type != Mount.TYPE_BIND:
        return ""
    return word(Mount.Propagation.Name(mount.bind_propagation), "PROPAGATION_")


def endpoints(task: Task, networks: Mapping[str, Network]) -> Json:
    """Return the task's network endpoints by network name."""
    found = {}
    for each in task.networks:
        known = networks.get(each.network_id)
        names = (each.network_id, each.target, known.spec.annotations.name if known is not None else "")
        wanted = next((one for one in task.spec.networks if one.target in names), None)
        asked = wanted.addresses if wanted is not None else ()
        address, _, length = _first(each.addresses, 4).partition("/")
        address6, _, length6 = _first(each.addresses, 6).partition("/")
        gateways = [config.gateway for config in known.ipam] if known is not None else []
        found[known.spec.annotations.name if known is not None else each.target or each.network_id] = {
            "IPAMConfig": {f"IPv{version}Address": own for version in (4, 6) if (own := _first(asked, version))},
            "Links": (wanted is not None and list(wanted.links)) or None,
            "DriverOpts": (wanted is not None and dict(wanted.driver_options)) or None,
            "GwPriority": each.gateway_priority,
            "NetworkID": each.network_id,
            "EndpointID": endpoint_id(task.id, each.network_id) if each.addresses else "",
            "Gateway": _first(gateways, 4) if each.addresses else "",
            "IPAddress": address,
            "IPPrefixLen": int(length or 0),
            "IPv6Gateway": _first(gateways, 6) if each.addresses else "",
            "GlobalIPv6Address": address6,
            "GlobalIPv6PrefixLen": int(length6 or 0),
            "MacAddress": mac_on(known, each.addresses[0]) if each.addresses else "",
            "Aliases": list(each.aliases),
            "DNSNames": list(dict.fromkeys([task_name(task), *each.aliases])) if each.addresses else None,
        }
    return found


def log_attributes(task: Task) -> dict[str, str]:
    """Return the labels and variables named in the log options (`labels=tier,env=TZ`), for `docker logs --details`."""
    options = task.log_driver.options
    variables = dict(entry.split("=", 1) for entry in task.spec.container.env if "=" in entry)
    asked = (("labels", container_labels(task)), ("env", variables))
    found = {
        key: values[key] for option, values in asked for key in options.get(option, "").split(",") if key in values
    }
    return dict(sorted(found.items()))


def _first(addresses: Iterable[str], version: int) -> str:
    """Return the first address of the given IP version, or ""."""
    return next((address for address in addresses if (":" in address) == (version == 6)), "")


def network_mode(task: Task) -> str:
    """The value of `docker run --network`; "default" for a service's tasks."""
    mode = task.spec.networks[0].target if not task.service_id and task.spec.networks else "default"
    return SHARED + ids.container_id(mode.removeprefix(SHARED)) if mode.startswith(SHARED) else mode
