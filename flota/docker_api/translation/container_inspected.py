"""A container of this machine in the format of `docker inspect`: its spec, its image's settings, its state. Pure."""

from collections.abc import Iterable, Mapping
from typing import Any

from flota.docker_api.translation.container import (
    Local,
    container_id,
    endpoints,
    health,
    mounts,
    network_mode,
    only_exposed,
    program,
    status,
)
from flota.docker_api.translation.host_config import config_as_asked, host_config, port_map, with_image
from flota.specs.containers.container_labels import container_labels
from flota.specs.docker_api.docker_json import to_json
from flota.specs.docker_api.values import NEVER, time_of
from flota.specs.networks.network_options import BRIDGE
from flota.specs.task_states import task_name
from flota.v1.objects_pb2 import Network, Task
from flota.v1.types_pb2 import TaskState

type Json = dict[str, Any]


def inspected(local: Local, networks: Mapping[str, Network], image: Json, places: Mapping[str, str]) -> Json:
    """Return the response of GET /containers/{id}/json.

    `image` is the image's `config` section. `places` maps volume names to their directories on this machine.
    """
    task, plain = local.task, local.plain
    state = status(local)
    config = _as_asked(local, image)
    words = [*(config["Entrypoint"] or ()), *(config["Cmd"] or ())]
    on = endpoints(task, networks)
    return {
        "Id": container_id(task),
        "Created": time_of(task.meta, "created_at"),
        "Path": words[0] if words else "",
        "Args": words[1:],
        "State": _state(local, state),
        "Image": local.image_id,
        "Name": f"/{task_name(task)}",
        "RestartCount": plain.restarts if plain is not None else 0,
        "Driver": "overlay2",
        "Platform": "linux",
        "MountLabel": "",
        "ProcessLabel": "",
        "AppArmorProfile": task.spec.container.apparmor,
        "ExecIDs": None,
        "LogPath": local.log_path,
        "ResolvConfPath": "",
        "HostnamePath": "",
        "HostsPath": "",
        "HostConfig": host_config(task, plain),
        "GraphDriver": {"Name": "overlay2", "Data": None},
        "Mounts": mounts(task, places),
        "Config": config,
        "NetworkSettings": {
            "Bridge": "",
            "SandboxID": "",
            "SandboxKey": "",
            "Ports": port_map(task.status.ports.ports, "0.0.0.0")
            | dict.fromkeys(only_exposed(with_image(local, image))),
            "Networks": on,
            **_on_bridge(on.get(BRIDGE)),
        },
    }


def with_links(shown: Json, local: Local, names: Mapping[str, str]) -> Json:
    """Add the container's current legacy links to `shown`. `names` maps local container ids to names."""
    plain, own = local.plain, task_name(local.task)
    # Earlier releases stored links as /etc/hosts entries. For their containers, keep showing the requested links.
    if plain is not None and (
        plain.links or (network_mode(local.task) == BRIDGE and not plain.task.spec.container.hosts)
    ):
        live_links = [link for link in plain.links if link.container_id in names]
        shown["HostConfig"]["Links"] = [
            f"/{names[link.container_id]}:/{own}/{link.alias}" for link in live_links
        ] or None
    return shown


def without_own_alias(shown: Json) -> Json:
    """Remove the container's short id from its Aliases. Since API 1.45, the short id appears only in DNSNames."""
    for endpoint in shown["NetworkSettings"]["Networks"].values():
        endpoint["Aliases"] = [alias for alias in endpoint["Aliases"] if alias != shown["Id"][:12]] or None
    return shown


def _on_bridge(endpoint: Json | None) -> Json:
    """Return the legacy top-level fields for the endpoint on the network `bridge`. Scripts still read them."""
    empty = {"IPAddress": "", "IPPrefixLen": 0, "Gateway": "", "MacAddress": "", "EndpointID": ""}
    empty |= {"IPv6Gateway": "", "GlobalIPv6Address": "", "GlobalIPv6PrefixLen": 0}
    return {name: endpoint[name] if endpoint is not None else value for name, value in empty.items()}


def _state(local: Local, state: str) -> Json:
    task, plain = local.task, local.plain
    seen = task.status
    was_started = seen.HasField("container") and seen.state != TaskState.TASK_STATE_REJECTED
    described: Json = {
        "Status": state,
        "Running": state in ("running", "paused"),
        "Paused": state == "paused",
        "Restarting": state == "restarting",
        "OOMKilled": seen.container.oom_killed,
        "Dead": False,
        "Pid": seen.container.pid if state in ("running", "paused") else 0,
        "ExitCode": seen.container.exit_code,
        # Set only if the container failed to start. Otherwise ExitCode describes how it ended.
        "Error": "" if was_started else seen.error,
        "StartedAt": time_of(seen.container, "started_at"),
        "FinishedAt": time_of(seen, "timestamp") if state == "exited" else NEVER,
    }
    if plain is not None:
        described |= {"StartedAt": time_of(plain, "started_at"), "FinishedAt": time_of(plain, "finished_at")}
    if local.health is not None:
        described["Health"] = {
            "Status": health(local),
            "FailingStreak": local.health.failing_streak,
            "Log": [
                {
                    "Start": time_of(probe, "started_at"),
                    "End": time_of(probe, "ended_at"),
                    "ExitCode": probe.exit_code,
                    "Output": probe.output,
                }
                for probe in local.health.log
            ],
        }
    return described


def _as_asked(local: Local, image: Json) -> Json:
    """Return Config with the values of the create request. Requested ports and volumes are merged with the image's."""
    config, asked = _config(local.task, image), config_as_asked(local.plain)
    both = {name: (config[name] or {}) | asked[name] for name in ("ExposedPorts", "Volumes") if name in asked}
    return config | asked | both


def _config(task: Task, image: Json) -> Json:
    """Return Config from the task's spec, falling back to the image's settings."""
    spec = task.spec.container
    entrypoint, command = program(task, image)
    check = (image.get("Healthcheck") or {}) | to_json(spec.healthcheck)
    if spec.healthcheck.http or spec.healthcheck.tcp:
        check.pop("Test", None)
    return {
        **({"Healthcheck": check} if check else {}),
        "Hostname": spec.hostname or container_id(task)[:12],
        "Domainname": "",
        "User": spec.user or image.get("User", ""),
        "AttachStdin": False,
        "AttachStdout": False,
        "AttachStderr": False,
        "ExposedPorts": image.get("ExposedPorts") or {},
        "Tty": spec.tty,
        "OpenStdin": spec.open_stdin,
        "StdinOnce": False,
        "Env": environment(image.get("Env") or (), spec.env),
        "Cmd": command,
        "Entrypoint": entrypoint,
        "Image": spec.image,
        "Volumes": image.get("Volumes"),
        "WorkingDir": spec.dir or image.get("WorkingDir", ""),
        "Labels": (image.get("Labels") or {}) | container_labels(task),
        "StopSignal": spec.stop_signal or image.get("StopSignal") or "SIGTERM",
    }


def image_config(local: Local, image: Json) -> Json:
    """The configuration for an image committed from the container."""
    config = _as_asked(local, image)
    named = ("User", "ExposedPorts", "Env", "Cmd", "Entrypoint", "Volumes", "WorkingDir", "Labels", "StopSignal")
    return {name: config[name] for name in named if config[name]} | (
        {"Healthcheck": image["Healthcheck"]} if image.get("Healthcheck") else {}
    )


def environment(image: Iterable[str], spec: Iterable[str]) -> list[str]:
    """Merge environment variables in Docker's order: first the spec's, then the image's remaining ones."""
    own = list(spec)
    names = {entry.partition("=")[0] for entry in own}
    return own + [entry for entry in image if entry.partition("=")[0] not in names]
