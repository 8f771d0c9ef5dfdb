"""Finds the data that a deploy would orphan because a relative mount path maps to different storage. Pure."""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from posixpath import normpath
from typing import NamedTuple

from flota.specs.access.ownership import STACK
from flota.specs.images.image_ownership import files_repository
from flota.specs.messages.command_lines import shell_words
from flota.specs.volumes.volume_labels import DATA_FOLDER
from flota.v1.following_pb2 import DeployedStorage
from flota.v1.objects_pb2 import Node, Service
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount, OnLoss

_DOTS = r"^(\.\.?/)+"


class OrphanedData(NamedTuple):
    """A mount change. An empty `remedy` allows the change: the user has prepared for it, or there is no data."""

    change: str
    remedy: str = ""


def orphaned_data(
    stack: str,
    wanted: Iterable[ServiceSpec],
    live: Mapping[str, ServiceSpec],
    volumes: Collection[str],
    never_ran: Collection[str] = (),
) -> Iterator[OrphanedData]:
    """Yield the mount changes from `live` to `wanted` that may orphan data. `volumes` names existing volumes."""
    after = {spec.annotations.name: spec.task.container.mounts for spec in wanted}
    gone = [
        (name, old)
        for name, spec in live.items()
        for old in spec.task.container.mounts
        if (old.type in (Mount.TYPE_BIND, Mount.TYPE_VOLUME) and old.source)
        # Skip shipped files if the service may have been renamed: they hold no data to lose.
        or (name in after and is_shipped(stack, old))
        if _storage(old) not in map(_storage, after.get(name, ()))
    ]
    for owner, old in gone:
        # A service that is missing from the Compose files may have been renamed.
        for name in [owner] if owner in after else sorted(after.keys() - live.keys()):
            for new in after[name]:
                if _replaces(new, old) and not _is_cache(new) and (found := _judge(stack, owner, old, new, volumes)):
                    yield OrphanedData(f"service {owner}: {found.change}", "" if owner in never_ran else found.remedy)


def deployed_storage(stack: str, services: Iterable[Service], nodes: Iterable[Node]) -> DeployedStorage:
    """Describe the mounts of a stack's `services`, and the volumes that may replace its folders."""
    volumes = [one for node in nodes for one in node.description.volumes if one.name.startswith(f"{stack}_")]
    declared = {one.name for one in volumes if STACK in one.labels and DATA_FOLDER not in one.labels}
    storage = DeployedStorage(volumes=sorted({one.name for one in volumes}), declared_volumes=sorted(declared))
    for service in services:
        deployed = storage.services[service.spec.annotations.name]
        deployed.mounts.extend(service.spec.task.container.mounts)
        deployed.written_paths.extend(sorted(service.implicit_volumes))
    return storage


def how_to_fill(volume: str) -> str:
    """The remedy for a volume that would start empty."""
    return f"copy the data into that volume first (flota volume import), or start without it: {_how_to_create(volume)}"


def _how_to_create(volume: str) -> str:
    # A task waits for the node that has its volume, even if its constraints exclude that node.
    return f"flota volume create {shell_words(volume)} (with --node if the service has constraints)"


def _is_cache(mount: Mount) -> bool:
    return mount.volume_on_loss == OnLoss.ON_LOSS_EMPTY


def _storage(mount: Mount) -> tuple[int, str, str]:
    return mount.type, mount.source, mount.volume_subpath


def is_shipped(stack: str, mount: Mount) -> bool:
    """Whether the mount is a copy of files of the stack's project."""
    return mount.type == Mount.TYPE_IMAGE and mount.source.startswith(f"{files_repository(stack)}:")


def folder_of(mount: Mount) -> str:
    """Return the data folder's path as written in the project, or "" if the mount is not a data folder."""
    top = mount.volume_labels.get(DATA_FOLDER, "")
    return f"{top}/{mount.volume_subpath}" if top and mount.volume_subpath else top


def _replaces(new: Mount, old: Mount) -> bool:
    folder = folder_of(new)
    is_same_folder = bool(folder) and (folder == folder_of(old) or old.source.endswith(re.sub(_DOTS, "/", folder)))
    return (is_same_folder or normpath(new.target) == normpath(old.target)) and _storage(new) != _storage(old)


def _how_to_keep(stack: str, old: Mount) -> str:
    if not folder_of(old):
        return f"write it in the file as {'an absolute path' if old.type == Mount.TYPE_BIND else 'a named volume'}"
    subpath = f" with subpath {old.volume_subpath}" if old.volume_subpath else ""
    return f"declare {old.source.removeprefix(f'{stack}_')} under volumes: and mount it{subpath} as a named volume"


def _judge(stack: str, service: str, old: Mount, new: Mount, volumes: Collection[str]) -> OrphanedData | None:
    if is_shipped(stack, old):
        if not folder_of(new) or new.source in volumes:
            return None
        return OrphanedData(
            f"{old.target} changes from the project's files to the empty volume {new.source}",
            f"{folder_of(new)} has no files, so check the path; for a data folder: {_how_to_create(new.source)}",
        )
    change = f"{old.target} changes from {old.source if old.type == Mount.TYPE_BIND else f'the volume {old.source}'} to"
    keep = f"to keep the former, {_how_to_keep(stack, old)}"
    drop = f"to give up its data: flota service rm {shell_words(service)}"
    if folder_of(old) and folder_of(old) == folder_of(new):
        # The user did not edit this mount, so an existing volume does not imply consent. It may hold older data.
        return OrphanedData(f"{change} the volume {new.source}, because of the file's other mounts", f"{keep}; {drop}")
    if (folder_of(new) or folder_of(old)) and new.type == Mount.TYPE_VOLUME and new.source not in ("", old.source):
        if new.source in volumes:
            return OrphanedData(f"{change} the existing volume {new.source}")
        if new.volume_driver.options or "{{" in new.source:
            # The user cannot create such a volume by name in advance, so allow the change.
            return OrphanedData(f"{change} the volume {new.source}")
        return OrphanedData(f"{change} the empty volume {new.source}", f"{how_to_fill(new.source)}; {keep}")
    if is_shipped(stack, new) and new.image_writable and not old.read_only:
        if folder := folder_of(old):
            keep = f"to keep the volume, remove the project's files from {folder}, or {_how_to_keep(stack, old)}"
        return OrphanedData(f"{change} a copy of the project's files", f"{keep}; add :ro if it only reads; {drop}")
    if folder_of(old) and new.type == Mount.TYPE_BIND:
        return OrphanedData(f"{change} {new.source} of its node", f"deploy a relative path with --ship-files; {drop}")
    return None
