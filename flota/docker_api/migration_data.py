"""Decides which services `flota migrate` creates stopped, and lists the commands that finish their move. Pure.

A service is stopped if its data is still in Docker, if Docker writes to its directory, or if it has run to its end.
Docker's API lists the volumes and containers of one node only, so other nodes are assumed to have a service's volumes.
A list that could not be read is assumed to have the volume, the writer or the ended run.
"""

import posixpath
import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import chain
from typing import NamedTuple

from flota.docker_api.docker_swarm import DockerSwarm, Json
from flota.specs.messages.command_lines import shell_words
from flota.specs.services.schedules import asks_for_runs
from flota.specs.services.service_tasks import has_job_mode
from flota.specs.volumes.claims import claims_in
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount, RestartPolicy

# Docker cannot scale a global service. A constraint that no node meets stops it, and can be removed again.
NO_NODE = "node.id==moved"
_SERVICE_LABEL = "com.docker.swarm.service.name"
_ENDED = ("complete", "failed")
_GONE = (*_ENDED, "shutdown", "rejected", "orphaned", "remove")
_TEMPLATE = re.compile(r"\{\{(?:(?!\{\{).)*?\}\}")
_PASSWORD = re.compile(r"\b(pass(?:word)?2?|secret)=[^,]*")


@dataclass
class Hold:
    """Why a service has to be created stopped, and the commands to run before its start. No reason means no hold."""

    reasons: list[str] = field(default_factory=list)
    stops: list[str] = field(default_factory=list)
    imports: list[str] = field(default_factory=list)
    # What the user must know before running the commands.
    remarks: list[str] = field(default_factory=list)
    has_ended: bool = False

    def commands(self, service: str) -> tuple[str, ...]:
        """All commands, in order: stop in Docker, import, start."""
        return tuple(dict.fromkeys([*self.stops, *self.imports, _start_command(service)])) if self.reasons else ()


class VolumesHere(NamedTuple):
    """The names of flota's volumes."""

    with_data: Collection[str] = ()
    # These have only an image's files. That is no data to start on, but an import does not merge with it either.
    seeded: Collection[str] = ()


def scripts(holds: Mapping[str, Hold]) -> Iterator[tuple[list[str], list[str]]]:
    """Yield the names of services, with the lines of a shell script that starts them.

    Services that share an import share a script, because a volume that one of them uses takes no second import.
    """
    groups: list[list[str]] = []
    for name, hold in holds.items():
        imports = set(hold.imports)
        related = [group for group in groups if any(imports.intersection(holds[other].imports) for other in group)]
        groups = [group for group in groups if group not in related]
        groups.append([*chain.from_iterable(related), name])
    for group in groups:
        yield group, _script({name: holds[name] for name in group})


def _script(holds: Mapping[str, Hold]) -> list[str]:
    """Chain the commands, so that a shell stops at the first that fails.

    Comments stay outside the chain: an interactive zsh takes one for a command, which would end the chain.
    """
    remarks = dict.fromkeys(f"# {remark}" for hold in holds.values() for remark in hold.remarks)
    stops = [command for hold in holds.values() for command in hold.stops]
    imports = [command for hold in holds.values() for command in hold.imports]
    starts = [_start_command(name) for name, hold in holds.items() if not hold.has_ended]
    commands = list(dict.fromkeys([*stops, *imports, *starts]))
    reruns = [f"# Only to run it again: {_start_command(name)}" for name, hold in holds.items() if hold.has_ended]
    return [*remarks, *(f"{command} &&" for command in commands[:-1]), *commands[-1:], *reruns]


def _start_command(service: str) -> str:
    return shell_words("flota", "service", "start", service)


def hold_of(spec: ServiceSpec, service_id: str, source: DockerSwarm, volumes_here: VolumesHere) -> Hold:
    """Decide whether the copy of a Docker service may start."""
    hold = Hold()
    mounts = spec.task.container.mounts
    for mount in claims_in(mounts).binds.written.mounts:
        _hold_for_directory(hold, mount, mount.source, source)
    for mount in claims_in(mounts).volumes.mounts:
        if not mount.volume_driver.options:
            _hold_for_volume(hold, mount, source, volumes_here)
        elif not mount.read_only:
            _hold_for_directory(hold, mount, f"the storage of volume {mount.source}", source)
    if hold.stops and len(source.nodes) > 1:
        hold.remarks.append("Run each line with docker wait on the nodes of that service. It sees no other node.")
    if _has_ended(spec, source.tasks_of(service_id)):
        hold.has_ended = True
        hold.reasons.append("it has already run to its end")
    elif "tasks" in source.unread and _runs_once(spec):
        hold.reasons.append("it may have run to its end")
    return hold


def _hold_for_directory(hold: Hold, mount: Mount, shown: str, source: DockerSwarm) -> None:
    """Keep a second writer off storage that both swarms can reach. Lock files do not work across containers."""
    if stops := list(_stop_writers(mount, source)):
        hold.reasons.append(f"Docker writes to {shown}")
        hold.stops += stops
    elif "containers" in source.unread:
        hold.reasons.append(f"a container of Docker may write to {shown}")


def _hold_for_volume(hold: Hold, mount: Mount, source: DockerSwarm, volumes_here: VolumesHere) -> None:
    pattern = ".+".join(map(re.escape, _TEMPLATE.split(mount.source)))
    known = {volume["Name"]: volume for volume in source.volumes if re.fullmatch(pattern, volume.get("Name", ""))}
    has_other_nodes = len(source.nodes) > 1
    if (has_other_nodes or "volumes" in source.unread) and mount.source not in known:
        known[mount.source] = {}
    stops = list(_stop_writers(mount, source))
    for name, volume in sorted(known.items()):
        options = volume.get("Options") or {}
        has_data = name in volumes_here.with_data
        if options.get("type") == "tmpfs":
            continue
        if "containers" in source.unread:
            hold.remarks.append(f"Docker's containers are unknown. First stop each that writes to volume {name}.")
        if has_data and not stops:
            if "containers" in source.unread:
                hold.reasons.append(f"a container of Docker may write to volume {name}")
                if not options:
                    # No writer was seen, so the user decides whether the data in flota is outdated.
                    command = _import_command(name, volume, source, replaces=True)
                    hold.remarks.append(f"Only if Docker has newer data of volume {name}: {command}")
                    hold.remarks += _import_remarks(name, volume, source)
            continue
        hold.stops += stops
        if has_data and options:
            hold.reasons.append(f"Docker writes to the storage of volume {name}")
            continue
        hold.reasons.append(f"the data of volume {name} is still in Docker")
        if options:
            hold.imports.append(_create_command(name, options))
            continue
        hold.imports.append(_import_command(name, volume, source, replaces=has_data or name in volumes_here.seeded))
        if has_data:
            hold.remarks.append(f"Volume {name} has data in flota. The import sets it aside as {name}.replaced-TIME.")
        hold.remarks += _import_remarks(name, volume, source)


def _import_command(name: str, volume: Json, source: DockerSwarm, *, replaces: bool) -> str:
    default = posixpath.join(source.info.get("DockerRootDir") or "/var/lib/docker", "volumes", name, "_data")
    flags = ["--replace"] if replaces else []
    return shell_words("flota", "volume", "import", *flags, name, volume.get("Mountpoint") or default)


def _import_remarks(name: str, volume: Json, source: DockerSwarm) -> Iterator[str]:
    """Yield what the command for an import assumes. `volume` is empty if Docker has not listed it."""
    if "{{" in name:
        yield "Import each volume of the template on the node that has its data."
    elif len(source.nodes) > 1:
        yield f"Import volume {name} on the node that has its data."
    if not volume:
        yield (
            f"Docker has not listed volume {name}. If docker volume inspect shows options, as for a bind or NFS, "
            "replace the import with flota volume create --opt."
        )


def _create_command(name: str, options: Mapping[str, str]) -> str:
    """The command for a volume that only names other storage, such as an NFS export. Passwords are left out."""
    shown = (_PASSWORD.sub(r"\1=PASSWORD", f"{key}={value}") for key, value in sorted(options.items()))
    return shell_words("flota", "volume", "create", *(word for option in shown for word in ("--opt", option)), name)


def _stop_writers(mount: Mount, source: DockerSwarm) -> Iterator[str]:
    """Yield the commands that stop Docker's services and containers that write to the mount's source."""
    for service in source.services:
        spec = service.get("Spec") or {}
        mounts = ((spec.get("TaskTemplate") or {}).get("ContainerSpec") or {}).get("Mounts") or ()
        writable = (other for other in mounts if not other.get("ReadOnly"))
        if not any(_is_within(other.get("Type") or "bind", other.get("Source", ""), mount) for other in writable):
            continue
        if _may_run(service, source):
            yield from _stop_service(spec)
    for container in source.containers:
        if _SERVICE_LABEL in (container.get("Labels") or {}):
            continue
        writable = (other for other in container.get("Mounts") or () if other.get("RW"))
        if any(
            _is_within(other.get("Type", ""), other.get("Name") or other.get("Source", ""), mount) for other in writable
        ):
            name = shell_words((container.get("Names") or [container.get("Id", "")])[0].lstrip("/"))
            yield f"docker update --restart no {name} && docker stop {name}"


def _is_within(kind: str, name: str, mount: Mount) -> bool:
    """Whether a mount in Docker has the same volume, the same path, or a path below it."""
    if mount.type == Mount.TYPE_VOLUME:
        return kind == "volume" and name == mount.source
    return kind == "bind" and f"{posixpath.normpath(name)}/".startswith(f"{posixpath.normpath(mount.source)}/")


def _may_run(service: Json, source: DockerSwarm) -> bool:
    """Whether Docker has a task of the service, or is about to start one."""
    tasks = source.tasks_of(service.get("ID", ""))
    if any(map(_is_alive, tasks)):
        return True
    spec = service.get("Spec") or {}
    template = spec.get("TaskTemplate") or {}
    replicas = ((spec.get("Mode") or {}).get("Replicated") or {}).get("Replicas")
    if replicas == 0 or NO_NODE in ((template.get("Placement") or {}).get("Constraints") or ()):
        return False
    return not any(_state(task) in _ENDED for task in tasks) or _restarts(spec)


def _restarts(spec: Json) -> bool:
    is_job = any(mode.endswith("Job") for mode in spec.get("Mode") or ())
    policy = (spec.get("TaskTemplate") or {}).get("RestartPolicy") or {}
    return not is_job and policy.get("Condition", "any") == "any"


def _stop_service(spec: Json) -> Iterator[str]:
    name = spec.get("Name", "")
    mode = spec.get("Mode") or {}
    if "Global" in mode or "GlobalJob" in mode:
        yield shell_words("docker", "service", "update", "--detach", "--constraint-add", NO_NODE, name)
    else:
        yield shell_words("docker", "service", "scale", "--detach", f"{name}=0")
    # Neither command waits for a container's exit, before which a database still writes.
    label = shell_words(f"label={_SERVICE_LABEL}={name}")
    # In a pipe, a failure of `docker ps` would go unnoticed.
    yield f"running=$(docker ps -q --filter {label}) && echo $running | xargs -r docker wait"


def _state(task: Json) -> str:
    return str((task.get("Status") or {}).get("State", ""))


def _is_alive(task: Json) -> bool:
    """Whether a task runs or will run."""
    if task.get("DesiredState") in ("shutdown", "remove"):
        return _state(task) == "running"
    return _state(task) not in _GONE


def _has_ended(spec: ServiceSpec, tasks: list[Json]) -> bool:
    """Whether Docker has run a job or a one-shot service, and will not run it again."""
    return _runs_once(spec) and any(_state(task) in _ENDED for task in tasks) and not any(map(_is_alive, tasks))


def _runs_once(spec: ServiceSpec) -> bool:
    may_end = has_job_mode(spec) or spec.task.restart.condition != RestartPolicy.CONDITION_ANY
    return may_end and not asks_for_runs(spec)
