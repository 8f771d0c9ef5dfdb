"""Replaces a project's relative bind mounts: its files become image mounts, and its data folders named volumes.

See docs/reference/project-files.md. The result depends on the project, and for a new service on the existing volumes.
stacks/orphaned_data.py compares it with the deployed stack.
"""

import hashlib
import os
import re
import stat
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from posixpath import normpath

from flota.base.files import path_checks
from flota.specs.findings import DATA_FOLDER_NOT_COPIED, Finding, Severity
from flota.specs.rules.templates import escaped
from flota.specs.services.replicas import has_one_replica
from flota.specs.services.service_tasks import is_job
from flota.specs.volumes.claims import claims_of
from flota.specs.volumes.missing_source import is_named_like_file
from flota.specs.volumes.shipped_files import keeps_shipped_files, shipped_at
from flota.specs.volumes.volume_labels import DATA_FOLDER, REPLACES_FILES, SUBFOLDERS
from flota.stacks.compose.canonical.mounts import RelativeSource, ResolvedDevice
from flota.stacks.compose.loading import Project
from flota.stacks.compose.tree import Map, SourceLocation, copy, map_of
from flota.stacks.model import RelativeMount, Stack
from flota.stacks.orphaned_data import is_shipped
from flota.stacks.project_files import (
    CONTENT,
    Origin,
    Shipment,
    entries,
    has_content,
    ignored_data,
    is_configuration,
    subfolders,
)
from flota.stacks.translation.additions import additions_for
from flota.stacks.translation.names import scoped
from flota.stacks.translation.stack import translate
from flota.v1.following_pb2 import DeployedStorage
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount

_MAX_KEY = 100
_MAX_SUBFOLDER_TEXT = 2000


# The mounts to replace. The value says whether the user has asked for that: only then is a writable folder or
# a private file shipped.
type Replaced = Mapping[RelativeMount, bool]


@dataclass(frozen=True)
class _Bind:
    """A relative bind mount. `path` has its symlinks resolved. `shown` is relative to the project folder."""

    service: str
    entry: Map
    location: SourceLocation
    path: Path
    shown: str

    @property
    def writes(self) -> bool:
        return not self.entry.get("read_only")

    def become(self, kind: str, source: str, options: dict[str, object]) -> None:
        self.entry.drop("bind")
        self.entry.update({"type": kind, "source": source, kind: map_of(self.location.place, **options)})

    def become_volume(self, key: str, top: Path) -> None:
        """Mount the volume that replaces the folder `top`, or the part of it that this path names."""
        # A subpath mount needs `nocopy`. Otherwise the image's files would be copied to the volume's root.
        part: dict[str, object] = {"subpath": str(self.path.relative_to(top)), "nocopy": True}
        self.become("volume", key, part if top != self.path else {})


def translate_with_files(
    project: Project,
    name: str,
    folder: str,
    origin: Origin,
    storage: DeployedStorage | None = None,
    *,
    building: bool | Collection[str] = False,
    preview: bool = False,
    only: Replaced | None = None,
) -> Stack:
    """Like `translate`, but with all relative bind mounts replaced, or `only` some.

    `folder` is the project's. Raises ComposeError.
    """
    tree = copy(project.tree)
    for options in (volume.get("driver_opts", {}) for volume in tree.get("volumes", {}).values()):
        if only is None and isinstance(device := options.get("device"), ResolvedDevice):
            # The nodes do not have the folder, so the deploy refuses it.
            options["device"] = device.written
    asked = {(one.service, one.target): is_asked for one, is_asked in (only or {}).items()}
    chosen = (one for one in _entries(tree) if only is None or (scoped(name, one[0]), one[1]["target"]) in asked)
    binds = [_bind(*entry, folder, origin) for entry in chosen]
    data, filled = _data_folders(binds, origin)
    # Folders within another data folder share its volume, so that all services see the same files.
    keys = _volume_keys({path: one for path, one in data.items() if data.keys().isdisjoint(path.parents)}, tree, name)
    binds, warnings = _mount_existing_volumes(binds, data, keys, tree, name, storage or DeployedStorage())
    keys = {path: key for path, key in keys.items() if any(bind.path.is_relative_to(path) for bind in binds)}
    for path, key in keys.items():
        shown, place = data[path].shown, data[path].location.place
        _declare(tree, key, data[path], {})
        severity, code = Severity.NOTE, DATA_FOLDER_NOT_COPIED
        effect = "data from a folder of that name is not copied into it"
        if not any(one.writes and one.path.is_relative_to(path) for one in binds):
            severity, code = Severity.WARNING, ""
            effect = "no service writes to it, so check the path, commit its files, or fill the volume"
        text = f"{shown} has no files of the project, so it is the volume {scoped(name, key)}: {effect}"
        summary = f"each of these folders has no files of the project, so it is a volume ({effect})"
        item = f"{shown} as {scoped(name, key)}"
        warnings.append(
            Finding(text, severity, file=place.file, line=place.line, summary=summary, item=item, code=code)
        )
    shipments: dict[Path, Shipment] = {}
    copies: list[_Bind] = []
    for bind in binds:
        if bind.path in data:
            top = next(path for path in keys if bind.path.is_relative_to(path))
            bind.become_volume(keys[top], top)
            continue
        is_asked = asked.get((scoped(name, bind.service), bind.entry["target"]), True)
        if bind.writes and not is_asked and path_checks.is_dir(bind.path):
            raise bind.location.error(
                f"cannot mount {bind.shown}: the service's nodes lack this folder, and a writable one is not uploaded "
                "unasked: add :ro if it is only read, or deploy with --ship-files; for data, use a named volume"
            )
        if not is_asked and not _is_shipped_already(bind, name, storage or DeployedStorage()):
            _check_not_private(bind, folder, filled)
        if bind.path not in shipments:
            with _blaming(bind.location, bind.shown):
                shipments[bind.path] = Shipment.of(name, bind.shown, bind.path, frozenset(filled), origin)
        bind.become("image", shipments[bind.path].image, {"subpath": CONTENT, "x-writable": bind.writes})
        if bind.writes:
            copies.append(bind)
    stack = translate(replace(project, tree=tree), name, building=building, preview=preview)
    specs = {spec.annotations.name: spec for spec in stack.services}
    for bind in copies:
        spec = specs.get(scoped(name, bind.service))
        if spec is not None and not _keeps_writes(bind, spec, storage or DeployedStorage()):
            ignored = _ignored_data(bind, {*data, *_covered(bind, spec)}, origin)
            warnings.append(_own_copy(bind, ignored, spec, storage or DeployedStorage()))
        elif any(one.service != bind.service and _overlap(one.path, bind.path) for one in copies):
            warnings.append(_unshared_copy(bind))
    warnings += _unseen_writes(binds, data)
    # These come first, because a revision keeps a limited number of warnings.
    stack.warnings[:0] = warnings
    stack.shipments = list({one.image: one for one in shipments.values()}.values())
    stack.local_data = {scoped(name, key): data[path].shown for path, key in keys.items() if path in filled}
    for path in sorted(keys.keys() - filled):
        with _blaming(data[path].location, data[path].shown):
            _add_subfolders(stack, path, binds)
    return stack


def _keeps_writes(bind: _Bind, spec: ServiceSpec, storage: DeployedStorage) -> bool:
    """Whether the next task gets the writes. A written volume stays in use, and its service stops first."""
    deployed = storage.services.get(spec.annotations.name)
    is_written = deployed is not None and normpath(bind.entry["target"]) in deployed.written_paths
    return keeps_shipped_files(spec) or (is_written and has_one_replica(spec))


def _is_shipped_already(bind: _Bind, stack: str, storage: DeployedStorage) -> bool:
    service, target = scoped(stack, bind.service), normpath(bind.entry["target"])
    mounts = storage.services[service].mounts if service in storage.services else ()
    return any(is_shipped(stack, mount) and normpath(mount.target) == target for mount in mounts)


def _check_not_private(bind: _Bind, folder: str, excluded: Collection[Path]) -> None:
    """Raise ComposeError if the copy, whose files everybody may read, would have a private file."""
    with _blaming(bind.location, bind.shown):
        # With a strict umask, the whole project has such modes.
        usual = os.stat(folder).st_mode & (stat.S_IRGRP | stat.S_IROTH)
        for path, status in entries(bind.path, excluded):
            if usual & ~status.st_mode:
                raise ValueError(
                    f"{os.path.join(bind.shown, path.relative_to(bind.path)).removesuffix('/.')} is private "
                    f"(mode {stat.S_IMODE(status.st_mode):04o}), and is not uploaded unasked, as every user could "
                    "read its copy: use secrets:, or deploy with --ship-files"
                )


def _declare(tree: Map, key: str, folder: _Bind, labels: dict[str, str]) -> None:
    """Add the volume that replaces a folder to the project."""
    place = folder.location.place
    volumes = tree.setdefault("volumes", Map(place))
    volumes.put(key, map_of(place, labels=map_of(place, **{DATA_FOLDER: folder.shown}, **labels)), place)


def _mount_existing_volumes(
    binds: list[_Bind], data: dict[Path, _Bind], keys: dict[Path, str], tree: Map, stack: str, storage: DeployedStorage
) -> tuple[list[_Bind], list[str]]:
    """Mount folders with files from their existing volumes. Return the other mounts, and the findings.

    Only a new service's writable mount begins to use such a volume: a copy of a folder that is only read loses nothing.
    The label REPLACES_FILES makes later deploys repeat the choice.
    """
    deployed = {
        (service, normpath(mount.target)): mount
        for service, entry in storage.services.items()
        for mount in entry.mounts
    }
    # The folders that such volumes replace, with the volumes' keys.
    replaced: dict[Path, tuple[str, _Bind]] = {}
    folders = {bind.path: bind for bind in binds if bind.path not in data and path_checks.is_dir(bind.path)}
    new_keys = _volume_keys({path: data[path] for path in keys} | folders, tree, stack)
    marked = (mount for mount in deployed.values() if REPLACES_FILES in mount.volume_labels)
    in_use = {mount.volume_labels.get(DATA_FOLDER): mount.source for mount in marked}
    # The existing volumes of folders that new services only read.
    unused: dict[Path, str] = {}
    for bind in sorted(binds, key=lambda one: (one.path, one.shown)):
        is_new = scoped(stack, bind.service) not in storage.services
        if bind.shown in in_use:
            replaced[bind.path] = in_use[bind.shown].removeprefix(scoped(stack, "")), bind
        elif is_new and bind.path in folders and scoped(stack, new_keys[bind.path]) in storage.volumes:
            if bind.writes:
                replaced.setdefault(bind.path, (new_keys[bind.path], bind))
            else:
                unused[bind.path] = scoped(stack, new_keys[bind.path])
    others: list[_Bind] = []
    findings: dict[Path, str] = {}
    for bind in binds:
        top = next((path for path in (bind.path, *bind.path.parents) if path in replaced), None)
        before = deployed.get((scoped(stack, bind.service), normpath(bind.entry["target"])))
        has_own_volume = bind.path in keys and scoped(stack, keys[bind.path]) in storage.volumes
        if top is None or not _follows(bind, top, before, has_own_volume=has_own_volume):
            others.append(bind)
            if bind.path in unused:
                findings.setdefault(bind.path, _ignores_volume(bind, unused[bind.path]))
            continue
        key, folder = replaced[top]
        _declare(tree, key, folder, {REPLACES_FILES: "true"})
        bind.become_volume(key, top)
        findings[top] = _uses_volume(folder, scoped(stack, key))
    return others, list(findings.values())


def _follows(bind: _Bind, top: Path, before: Mount | None, *, has_own_volume: bool) -> bool:
    """Whether a mount at or below the folder `top` uses the existing volume of that folder."""
    if before is not None:
        return REPLACES_FILES in before.volume_labels
    # A file within the folder, such as a configuration, is still shipped.
    return bind.path == top or not (has_own_volume or path_checks.is_file(bind.path))


def _uses_volume(folder: _Bind, volume: str) -> Finding:
    place = folder.location.place
    text = f"{folder.shown} is mounted from the existing volume {volume}, so the folder's own files are not shipped"
    remedy = "to ship them instead, remove the service and that volume"
    return Finding(text, remedy=remedy, file=place.file, line=place.line)


def _ignores_volume(folder: _Bind, volume: str) -> Finding:
    place = folder.location.place
    text = f"{folder.shown} is only read, so its files are shipped, and the existing volume {volume} is not used"
    remedy = "to use that instead, declare it as an external volume, and mount it by its name"
    return Finding(text, remedy=remedy, file=place.file, line=place.line)


def _covered(bind: _Bind, spec: ServiceSpec) -> list[Path]:
    """Return the paths within the mount in whose place the service has a named volume."""
    top = Path(normpath(bind.entry["target"]))
    targets = (Path(normpath(mount.target)) for mount in claims_of(spec).volumes.mounts)
    return [bind.path / target.relative_to(top) for target in targets if target.is_relative_to(top)]


def _ignored_data(bind: _Bind, excluded: Collection[Path], origin: Origin) -> str:
    """Return a file in the mount that git ignores and that may be data, or ""."""
    with _blaming(bind.location, bind.shown):
        file = next(ignored_data(bind.path, origin, excluded), None)
    return str(bind.shown / file.relative_to(bind.path)) if file else ""


def _overlap(first: Path, second: Path) -> bool:
    return first.is_relative_to(second) or second.is_relative_to(first)


def _copy_severity(bind: _Bind) -> Severity:
    return Severity.HINT if path_checks.is_file(bind.path) and is_configuration(bind.path) else Severity.NOTE


def _unshared_copy(bind: _Bind) -> Finding:
    effect = "so other services do not see its writes (to share them, use a named volume)"
    text, summary = f"it has its own copy of {bind.shown}, {effect}", f"each service has its own copy, {effect}"
    place, severity = bind.location.place, _copy_severity(bind)
    return Finding(
        text, severity, service=bind.service, file=place.file, line=place.line, summary=summary, item=bind.shown
    )


def _own_copy(bind: _Bind, ignored: str, spec: ServiceSpec, storage: DeployedStorage) -> Finding:
    """Describe the copy of a job, or of tasks that run side by side. Raises ComposeError for replicas with data."""
    deployed = storage.services[spec.annotations.name].mounts if spec.annotations.name in storage.services else ()
    is_new = shipped_at(normpath(bind.entry["target"]), deployed) is None
    if ignored and is_new and not has_one_replica(spec) and not is_job(Service(spec=spec)):
        raise bind.location.error(
            f"git ignores {ignored}, so it may be data, but each replica would write to its own copy of {bind.shown}: "
            "mount a named volume with `volume: {x-affinity: node}` where the data is, "
            "and first fill it (flota volume import); or add :ro; or run one replica"
        )
    severity = _copy_severity(bind)
    effect = "do not reach the next task (add :ro, or keep data in a named volume)"
    text = f"each task gets its own copy of {bind.shown}, so writes to {bind.entry['target']} {effect}"
    summary = f"each task gets its own copy of these paths, so writes {effect}"
    if ignored:
        severity = Severity.WARNING
        text = f"git ignores {ignored}, so it may be data, but {text}"
        summary = f"git ignores files that may be data, but {summary}"
    place, item = bind.location.place, ignored or bind.shown
    return Finding(text, severity, service=bind.service, file=place.file, line=place.line, summary=summary, item=item)


def _add_subfolders(stack: Stack, path: Path, binds: list[_Bind]) -> None:
    """Have workers create the subfolders of the data folder `path` in its volume."""
    listed = "\n".join(filter(str.isprintable, subfolders(path)))
    users = [bind for bind in binds if bind.path.is_relative_to(path)]
    if len(listed) > _MAX_SUBFOLDER_TEXT:
        stack.warnings.append(f"{users[0].shown} has too many subfolders, so its volume gets none of them")
        return
    for bind in users if listed else ():
        additions = additions_for(stack, scoped(stack.name, bind.service), "the subfolders of data folders")
        additions.mounts.add(target=bind.entry["target"], volume_labels={SUBFOLDERS: escaped(listed)})


def _unseen_writes(binds: list[_Bind], data: dict[Path, _Bind]) -> Iterator[str]:
    """Warn if a service mounts a copy of a folder that another service writes to. The copy lacks those writes."""
    shared = {(one.service, one.path) for one in binds if one.path in data}
    writers = [one for one in binds if one.writes and not path_checks.is_file(one.path)]
    for bind in (one for one in binds if one.path not in data):
        # A writable copy already has a note that writes are not shared, so only check it against data folders.
        others = (one for one in writers if one.service != bind.service and (one.path in data or not bind.writes))
        for other in others:
            if other.path.is_relative_to(bind.path) and (bind.service, other.path) not in shared:
                remedy = "mount that folder too" if other.path in data else "use a named volume in both"
                text = (
                    f"{bind.entry['target']} is a copy, and lacks what {other.service} "
                    f"writes to {other.shown} (to share it, {remedy})"
                )
                yield Finding(text, service=bind.service, file=bind.location.place.file, line=bind.location.place.line)
                break


def relative_mounts(project: Project, stack: str, folder: str) -> list[RelativeMount]:
    """List the project's relative bind mounts, without reading their paths."""
    mounts, declared = [], set(_declared_keys(project.tree, stack))
    for service, entry, _ in _entries(project.tree):
        shown = _shown(entry["source"], folder)
        volumes = tuple(scoped(stack, key) for key in _keys_of(shown) if key not in declared)
        writes, creates = not entry.get("read_only"), entry.get("bind", {}).get("create_host_path")
        mounts.append(
            RelativeMount(scoped(stack, service), entry["target"], entry["source"], shown, writes, creates, volumes)
        )
    return mounts


def _entries(tree: Map) -> Iterator[tuple[str, Map, SourceLocation]]:
    """Yield each relative bind mount, with the key of its service."""
    for key, service in tree["services"].items():
        for index, entry in enumerate(service.get("volumes", ())):
            if isinstance(entry.get("source"), RelativeSource):
                place = service["volumes"].place_of(index)
                yield key, entry, SourceLocation(place, ("services", key, "volumes", index))


def _shown(source: str, folder: str) -> str:
    relative = os.path.relpath(source, folder)
    return relative if relative.partition("/")[0] in (".", "..") else f"./{relative}"


def _bind(service: str, entry: Map, location: SourceLocation, folder: str, origin: Origin) -> _Bind:
    shown = _shown(entry["source"], folder)
    with _blaming(location, shown):
        if "{{" in shown:
            raise ValueError("a template needs a named volume or an absolute path")
        path = origin.inside(entry["source"])
        if path_checks.exists(path) and not (path_checks.is_dir(path) or path_checks.is_file(path)):
            raise ValueError("a socket or device needs an absolute path")
    return _Bind(service, entry, location, path, shown)


def _data_folders(binds: list[_Bind], origin: Origin) -> tuple[dict[Path, _Bind], set[Path]]:
    """Return one mount per data folder, and the data folders that already hold data at `origin`."""
    data: dict[Path, _Bind] = {}
    filled: set[Path] = set()
    for bind in sorted(binds, key=lambda one: (one.path, one.shown)):
        path = bind.path
        is_written = any(one.writes and one.path.is_relative_to(path) for one in binds)
        with _blaming(bind.location, bind.shown):
            is_required = bind.entry.get("bind", {}).get("create_host_path") is False
            if not path_checks.exists(path) and (is_required or is_named_like_file(path.name)):
                raise ValueError(
                    "the project has no such file: add it, or use secrets:, configs: or a named volume "
                    "(for a data folder, add a .gitkeep to it)"
                )
            if path_checks.is_dir(path) and not data.keys().isdisjoint((path, *path.parents)):
                data.setdefault(path, bind)
            elif is_written and path_checks.is_dir(path) and origin.holds_data(path):
                data[path] = bind
                filled.add(path)
            elif not has_content(path, origin, is_written=is_written):
                data.setdefault(path, bind)
    return data, filled


def _volume_keys(folders: dict[Path, _Bind], tree: Map, stack: str) -> dict[Path, str]:
    """Name each folder's volume after its path. A name that is ambiguous ends with a digest of the path."""
    keys = {path: _keys_of(one.shown) for path, one in folders.items()}
    uses = Counter(["", *(plain for plain, _ in keys.values()), *_declared_keys(tree, stack)])
    return {path: plain if uses[plain] == 1 else unique for path, (plain, unique) in keys.items()}


def _keys_of(shown: str) -> tuple[str, str]:
    """Return the key of a folder's volume, and the one that it gets if that is ambiguous."""
    key = "-".join(re.findall(r"\w+", shown, re.ASCII))[:_MAX_KEY]
    return key, f"{key}-{hashlib.sha256(os.fsencode(shown)).hexdigest()[:8]}"


def _declared_keys(tree: Map, stack: str) -> Iterator[str]:
    for key, entry in tree.get("volumes", {}).items():
        yield from {key, (entry.get("name") or key).removeprefix(scoped(stack, ""))}


@contextmanager
def _blaming(location: SourceLocation, shown: str) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError) as error:
        raise location.error(f"cannot mount {shown}: {getattr(error, 'strerror', None) or error}") from None
