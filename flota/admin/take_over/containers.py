"""The parts of Docker's containers and volumes that a take-over needs, from the JSON of Docker's API. Pure."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from flota.integrations.take_over_journal import FormerState

PROJECT = "com.docker.compose.project"
NO_RESTART = "no"
# Docker's start time of a container that has never run.
_NEVER = "0001-"


@dataclass(frozen=True)
class DockerMount:
    """A volume or bind mount. `source` is a path of the machine. `volume` is empty for a bind mount."""

    source: str
    target: str
    volume: str = ""
    writes: bool = True
    # The part of a volume that is mounted.
    subpath: str = ""


@dataclass(frozen=True)
class DockerVolume:
    name: str
    path: str
    driver: str = "local"
    options: Mapping[str, str] = field(default_factory=dict)
    project: str = ""

    @classmethod
    def of(cls, listed: Mapping[str, Any]) -> DockerVolume:
        """Convert an entry of `GET /volumes`."""
        project = (listed.get("Labels") or {}).get(PROJECT, "")
        return cls(listed["Name"], listed["Mountpoint"], listed["Driver"], listed.get("Options") or {}, project)

    @property
    def is_plain(self) -> bool:
        """Whether Docker keeps the files in `path` itself."""
        return self.driver == "local" and not self.options

    @property
    def is_anonymous(self) -> bool:
        # Docker labels anonymous volumes only from 23.0 on, but has always named them with 64 hexadecimal digits.
        return len(self.name) == 64 and set(self.name) <= set("0123456789abcdef")


@dataclass(frozen=True)
class Container:
    id: str
    name: str
    project: str = ""
    # Empty for a container of `docker compose run`, which no service replaces.
    service: str = ""
    image_name: str = ""
    image_id: str = ""
    # Also true while it is paused or restarting.
    is_running: bool = False
    is_restarting: bool = False
    has_completed: bool = False
    started_at: str = ""
    # As for `docker update --restart`.
    restart: str = NO_RESTART
    # The grace period of a stop, if it has its own. Negative means no limit.
    stop_seconds: int | None = None
    mounts: tuple[DockerMount, ...] = ()
    # The published ports, as (number, protocol).
    ports: tuple[tuple[int, str], ...] = ()
    networks: tuple[str, ...] = ()
    compose_files: tuple[str, ...] = ()
    # The size of the files that it has written outside its mounts.
    written_bytes: int = 0
    # It runs, and fails its health check. Docker also calls a paused or stopped container unhealthy.
    is_unhealthy: bool = False
    # Docker's whole answer.
    inspected: Mapping[str, Any] = field(default_factory=dict, repr=False, compare=False)

    @classmethod
    def of(cls, inspected: Mapping[str, Any]) -> Container:
        """Convert the response of `GET /containers/ID/json`."""
        labels = inspected["Config"].get("Labels") or {}
        state = inspected["State"]
        is_one_off = labels.get("com.docker.compose.oneoff") == "True"
        return cls(
            id=inspected["Id"],
            name=inspected["Name"].removeprefix("/"),
            project=labels.get(PROJECT, "") if _is_of_compose(labels) else "",
            service="" if is_one_off else labels.get("com.docker.compose.service", ""),
            image_name=inspected["Config"]["Image"],
            image_id=inspected["Image"],
            is_running=state["Running"],
            is_restarting=state["Status"] == "restarting",
            has_completed=state["Status"] == "exited" and state["ExitCode"] == 0,
            started_at=state["StartedAt"],
            restart=_restart(inspected["HostConfig"].get("RestartPolicy") or {}),
            stop_seconds=inspected["Config"].get("StopTimeout"),
            mounts=tuple(
                _mount(mount, inspected["HostConfig"].get("Mounts") or ())
                for mount in inspected.get("Mounts") or ()
                if mount["Type"] in ("volume", "bind")
            ),
            ports=_ports(inspected["NetworkSettings"].get("Ports") or {}),
            networks=tuple(inspected["NetworkSettings"].get("Networks") or ()),
            compose_files=tuple(filter(None, labels.get(f"{PROJECT}.config_files", "").split(","))),
            written_bytes=inspected.get("SizeRw") or 0,
            is_unhealthy=state["Status"] == "running" and (state.get("Health") or {}).get("Status") == "unhealthy",
            inspected=inspected,
        )

    @property
    def network_ids(self) -> dict[str, str]:
        """By name: the ids of its networks. A container that has never run may have empty ones."""
        endpoints = self.inspected.get("NetworkSettings", {}).get("Networks") or {}
        return {name: endpoint.get("NetworkID", "") for name, endpoint in endpoints.items()}

    @property
    def dependencies(self) -> dict[str, str]:
        """By service: the condition in `depends_on`. Early versions of Compose do not record it."""
        labels = self.inspected.get("Config", {}).get("Labels") or {}
        entries = (entry.split(":") for entry in labels.get("com.docker.compose.depends_on", "").split(","))
        return {entry[0]: entry[1] for entry in entries if len(entry) > 1}

    def has_run_since(self, states: Iterable[FormerState]) -> bool:
        """Whether it runs, or has been started since these states were recorded."""
        is_recorded = any((former.id, former.started_at) == (self.id, self.started_at) for former in states)
        return self.is_running or not (is_recorded or self.started_at.startswith(_NEVER))


def restart_policy(policy: str) -> dict[str, Any]:
    """Return the form of `Container.restart` in Docker's API."""
    name, _, attempts = policy.partition(":")
    return {"Name": name, "MaximumRetryCount": int(attempts or 0)}


def _mount(mount: Mapping[str, Any], declared: Iterable[Mapping[str, Any]]) -> DockerMount:
    options = (entry.get("VolumeOptions") or {} for entry in declared if entry["Target"] == mount["Destination"])
    subpath = next(options, {}).get("Subpath", "")
    return DockerMount(mount["Source"], mount["Destination"], mount.get("Name", ""), mount["RW"], subpath)


def _is_of_compose(labels: Mapping[str, str]) -> bool:
    """Whether Compose has created the container. Any container inherits the project's label from an image it built."""
    return "com.docker.compose.oneoff" in labels


def _restart(policy: Mapping[str, Any]) -> str:
    name: str = policy.get("Name") or NO_RESTART
    return f"{name}:{policy['MaximumRetryCount']}" if policy.get("MaximumRetryCount") else name


def _ports(bindings: Mapping[str, Any]) -> tuple[tuple[int, str], ...]:
    found = set()
    for target, published in bindings.items():
        for binding in published or ():
            found.add((int(binding["HostPort"]), target.partition("/")[2]))
    return tuple(sorted(found))
