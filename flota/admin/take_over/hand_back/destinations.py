"""Decides which of Docker's directories gets each of flota's volumes, by the stack's present mounts. Pure.

A container keeps the mounts that it was created with, so each must lead to the data that its service has at that path.
Without a container, `docker compose up` mounts the volume that has the same name as flota's.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import PurePosixPath
from posixpath import normpath

from flota.admin.take_over.containers import Container, DockerMount, DockerVolume
from flota.admin.take_over.guard import original_name
from flota.admin.take_over.hand_back.facts import Facts, reported_volume
from flota.admin.take_over.mounts import users_of
from flota.specs.volumes.claims import claims_in
from flota.specs.volumes.volume_labels import DATA_FOLDER
from flota.v1.types_pb2 import Mount


@dataclass
class Destinations:
    # By directory: the volume that replaces it. A directory precedes those inside it.
    copies: dict[str, str] = field(default_factory=dict)
    # Why Docker's containers would start on other data than flota serves.
    conflicts: list[str] = field(default_factory=list)


def find_destinations(facts: Facts) -> Destinations:
    found = Destinations()
    for spec in facts.own_specs:
        for container in facts.containers_of(spec):
            _follow_mounts(list(spec.task.container.mounts), container, facts, found)
    planned = facts.journal.returns if facts.journal.is_returning else {}
    for directory, name in planned.items():
        if not facts.own_specs or facts.has_volume(name):
            found.copies.setdefault(directory, name)
    left = [name for name in facts.left_by_stack if facts.has_files(name)]
    if facts.own:
        found.conflicts += (f"the removed stack has left volume {name}, which no container mounts" for name in left)
    for name in [*facts.mounted, *facts.taken_over, *left]:
        if name not in found.copies.values() and _is_carried(name, facts):
            for directory in _directories(name, facts):
                found.copies.setdefault(directory, name)
    found.copies = dict(sorted(found.copies.items(), key=lambda entry: PurePosixPath(entry[0])))
    return found


def is_volume_named(directory: str, name: str) -> bool:
    """Whether the directory is that of Docker's volume `name`."""
    return directory.endswith(f"/{name}/_data")


def misnamed(copies: dict[str, str], facts: Facts) -> dict[str, str]:
    """Return the copied volumes that the present files would not find in Docker, each with its directory."""
    found = {name for directory, name in copies.items() if is_volume_named(directory, name)}
    return {name: directory for directory, name in copies.items() if not (name in found or _is_folder(name, facts))}


def _follow_mounts(mounts: list[Mount], container: Container, facts: Facts, found: Destinations) -> None:
    by_target = {normpath(old.target): old for old in container.mounts}
    for mount in [*claims_in(mounts).volumes.mounts, *claims_in(mounts).binds.written.mounts]:
        old = by_target.get(normpath(mount.target))
        if mount.type == Mount.TYPE_BIND or mount.volume_driver.options:
            is_same = _is_same_storage(mount, old, facts)
        elif not _is_carried(mount.source, facts):
            continue
        elif directory := _directory_in(container, mount, old, facts):
            is_same = found.copies.setdefault(directory, mount.source) == mount.source
        else:
            is_same = old is None and not facts.has_files(mount.source)
        if not is_same:
            served = mount.source if mount.type == Mount.TYPE_BIND else f"volume {mount.source}"
            other = "nothing" if old is None else f"volume {old.volume}" if old.volume else old.source
            found.conflicts.append(
                f"flota serves {served} at {mount.target}, but container {original_name(container)} has {other} there"
            )


def _is_same_storage(mount: Mount, old: DockerMount | None, facts: Facts) -> bool:
    """Whether the container has the bind mount, or the volume with driver options, that the service uses in place."""
    options = dict(mount.volume_driver.options)
    if old is None:
        return not options and not facts.has_files(mount.source)
    volume = facts.docker_volumes.get(old.volume)
    old_options = volume.options if volume is not None else {}
    if options and options == old_options:
        return True
    return facts.is_same_path(old_options.get("device", old.source), options.get("device", mount.source))


def _directory_in(container: Container, mount: Mount, old: DockerMount | None, facts: Facts) -> str:
    """Return the directory through which the container would get the service's volume, or ""."""
    origin = facts.origins.get(mount.source, "")
    if old is None:
        # The service has moved the volume to another path.
        return origin if origin and any(users_of(origin, [container])) else ""
    is_same_name = old.volume == mount.source or (not (origin or old.volume) and _is_folder(mount.source, facts))
    directory = old.source if is_same_name else origin
    is_same_path = PurePosixPath(old.source, old.subpath) == PurePosixPath(directory, mount.volume_subpath)
    return directory if is_same_path else ""


def _is_carried(name: str, facts: Facts) -> bool:
    """Whether Docker should get this volume. The plan refuses if flota has lost one that the project needs."""
    if name in facts.returned_volumes and name not in facts.origins:
        return False
    is_needed = name in facts.origins and (name in facts.mounted or not facts.own_specs)
    return is_needed or facts.has_volume(name)


def _directories(name: str, facts: Facts) -> Iterator[str]:
    """Yield the directories for a volume that no service's container has placed."""
    origin = facts.origins.get(name, "")
    if _is_folder(name, facts) or (origin and any(users_of(origin, facts.own))):
        yield from filter(None, [origin])
        return
    if name in facts.docker_volumes:
        yield facts.docker_volumes[name].path
    else:
        yield origin if is_volume_named(origin, name) else f"{facts.docker_root}/volumes/{name}/_data"
    # The user may also start the files from before the take-over. No file can mount an anonymous volume again.
    is_anonymous = DockerVolume(PurePosixPath(origin).parent.name, origin).is_anonymous
    if origin and not (is_anonymous or is_volume_named(origin, name)):
        yield origin


def _is_folder(name: str, facts: Facts) -> bool:
    """Whether the files have a folder in the volume's place, as with --ship-files."""
    if name in facts.mounted:
        return DATA_FOLDER in facts.mounted[name].volume_labels
    reports = filter(None, (reported_volume(node, name) for node in facts.nodes))
    return any(DATA_FOLDER in volume.labels for volume in reports)
