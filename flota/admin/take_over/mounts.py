"""Decides what becomes of the data in each of Docker's mounts. Pure.

A mount of a container corresponds to the mount with the same target in its service's spec. So the user carries an
anonymous volume or a bind folder into a named volume by changing the Compose file.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import PurePosixPath
from posixpath import basename, normpath

from flota.admin.take_over.containers import Container, DockerMount, DockerVolume
from flota.admin.take_over.facts import Facts, containers_of, key_of
from flota.specs.messages.command_lines import shell_words
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount


@dataclass
class Data:
    # By flota's volume: the directory that is copied into it.
    copies: dict[str, str] = field(default_factory=dict)
    # Docker's volumes with driver options, whose storage flota mounts as it is.
    remounted: set[str] = field(default_factory=set)
    # By path: whether a service writes to the bind mount. flota mounts the same path.
    binds: dict[str, bool] = field(default_factory=dict)
    # The bind mounts that become images, with --ship-files.
    shipped: set[str] = field(default_factory=set)
    # flota's volumes for which Docker has no data.
    new: set[str] = field(default_factory=set)
    # By path, for the empty directories that are left behind: the refusal if one has files once Docker has stopped.
    must_stay_empty: dict[str, str] = field(default_factory=dict)
    lost: list[str] = field(default_factory=list)
    refusals: list[str] = field(default_factory=list)


def match_mounts(facts: Facts) -> Data:
    """Return where the data of each mount goes."""
    matcher = _Matcher(facts)
    unmatched: list[tuple[ServiceSpec, DockerMount]] = []
    for spec in facts.stack.services:
        by_target = {normpath(mount.target): mount for mount in spec.task.container.mounts}
        for container in containers_of(spec, facts):
            for old in container.mounts:
                new = by_target.get(normpath(old.target))
                if new is None or (new.type == Mount.TYPE_VOLUME and not new.source):
                    unmatched.append((spec, old))
                else:
                    matcher.match(spec, old, new)
    for spec in facts.stack.services:
        for mount in spec.task.container.mounts:
            matcher.match_by_name(spec, mount)
    for spec, old in unmatched:
        matcher.leave(spec, old)
    return matcher.data


class _Matcher:
    def __init__(self, facts: Facts) -> None:
        self._facts = facts
        self.data = Data()

    def match(self, spec: ServiceSpec, old: DockerMount, new: Mount) -> None:
        volume = self._facts.docker_volumes.get(old.volume)
        if new.type == Mount.TYPE_VOLUME and volume is not None:
            self._from_volume(spec, volume, new)
        elif new.type == Mount.TYPE_VOLUME:
            self._from_folder(spec, old, new)
        elif new.type == Mount.TYPE_TMPFS:
            self.data.lost.append(f"the files in {old.target} of {self._key(spec)}, which becomes a tmpfs")
        elif volume is not None:
            self.leave(spec, old)
        elif new.type == Mount.TYPE_IMAGE:
            self._ship(spec, old, new)
        elif normpath(new.source) != normpath(old.source) and old.writes:
            self._require_empty(
                spec,
                old.source,
                f"{old.target} is {old.source} in Docker, but {new.source} in the files: "
                "run the command in the project's folder, or correct the path",
            )

    def match_by_name(self, spec: ServiceSpec, new: Mount) -> None:
        """Handle a mount that no container has, as after `docker compose down`."""
        data = self.data
        if new.type == Mount.TYPE_BIND:
            data.binds[new.source] = data.binds.get(new.source, False) or not new.read_only
        if new.type != Mount.TYPE_VOLUME or not new.source or new.source in data.copies:
            return
        if new.source in self._facts.docker_volumes:
            self._from_volume(spec, self._facts.docker_volumes[new.source], new)
        elif new.source in self._facts.data_folders:
            self._copy(spec, self._facts.data_folders[new.source], new)
        elif not new.volume_driver.options:
            data.new.add(new.source)

    def leave(self, spec: ServiceSpec, old: DockerMount) -> None:
        """Handle a mount that has no lasting counterpart in the files."""
        volume = self._facts.docker_volumes.get(old.volume)
        if volume is None:
            if self._holds_data(old) and old.source not in self.data.binds:
                self.data.lost.append(f"the bind mount {old.source} of {self._key(spec)}, which the files lack")
            return
        if volume.path in self.data.copies.values() or volume.name in self.data.remounted:
            return
        size = self._facts.size_of(volume.path)
        what = "an anonymous volume" if volume.is_anonymous else f"the volume {volume.name}"
        name = f"{self._key(spec)}-{basename(old.target).lstrip('.')}"
        advice = (
            f'To carry it over, mount "{name}:{old.target}" in the service\'s volumes:, and add "{name}:" to the '
            "top-level volumes:. To drop it, mount a tmpfs there. Do not run docker compose up in between"
        )
        if size.has_files or not volume.is_plain:
            self._refuse(spec, f"{old.target} is {what} with {size} of data. {advice}")
        else:
            self.data.lost.append(
                f"the empty volume at {old.target} of {self._key(spec)}. If the program writes there when it stops, as "
                f'Redis does, the take-over fails: first mount "{name}:{old.target}", and add "{name}:" to volumes:'
            )
            self._require_empty(spec, volume.path, f"{old.target} is {what} that is no longer empty. {advice}")

    def _from_volume(self, spec: ServiceSpec, volume: DockerVolume, new: Mount) -> None:
        if volume.driver != "local":
            self._refuse(spec, f"volume {volume.name} has the driver {volume.driver}, and flota has only local")
        elif dict(new.volume_driver.options) != volume.options:
            options = ", ".join(f"{key}: {value}" for key, value in volume.options.items() if key != "o") or "none"
            self._refuse(spec, f"declare volume {volume.name} with the driver_opts that it has in Docker ({options})")
        elif volume.options:
            self.data.remounted.add(volume.name)
        else:
            self._copy(spec, volume.path, new)

    def _from_folder(self, spec: ServiceSpec, old: DockerMount, new: Mount) -> None:
        if not new.volume_driver.options:
            self._copy(spec, normpath(old.source).removesuffix(f"/{new.volume_subpath}"), new)
        elif normpath(new.volume_driver.options.get("device", "")) != normpath(old.source):
            self._refuse(spec, f"{old.source} cannot be copied into volume {new.source}, which has driver_opts")

    def _ship(self, spec: ServiceSpec, old: DockerMount, new: Mount) -> None:
        self.data.shipped.add(old.source)
        if new.image_writable and old.writes and self._facts.size_of(old.source).is_folder:
            self._require_empty(
                spec,
                old.source,
                f"--ship-files would give each task a copy of {old.source}, and lose its writes: "
                f"add :ro, or mount a named volume at {old.target}, which then receives the files",
            )

    def _copy(self, spec: ServiceSpec, source: str, new: Mount) -> None:
        if "{{" in new.source:
            self._refuse(spec, f"{new.target} needs a volume without a template in its name, to receive {source}")
        elif (other := self.data.copies.setdefault(new.source, source)) != source:
            self._refuse(spec, f"volume {new.source} would receive both {other} and {source}: use one volume for each")
        self.data.new.discard(new.source)

    def _holds_data(self, mount: DockerMount) -> bool:
        return mount.writes and self._facts.size_of(mount.source).has_files

    def _require_empty(self, spec: ServiceSpec, path: str, reason: str) -> None:
        if self._facts.size_of(path).has_files:
            self._refuse(spec, reason)
        else:
            self.data.must_stay_empty[path] = f"service {self._key(spec)}: {reason}"

    def _refuse(self, spec: ServiceSpec, reason: str) -> None:
        self.data.refusals.append(f"service {self._key(spec)}: {reason}")

    def _key(self, spec: ServiceSpec) -> str:
        return key_of(spec, self._facts.stack)


def users_of(path: str, containers: Iterable[Container]) -> Iterator[tuple[Container, bool]]:
    """Yield the containers that mount `path` or a part of it, and whether each may write.

    A mount of a directory above it does not count: monitoring and backup tools mount the whole machine.
    """
    for container in containers:
        mounts = [mount for mount in container.mounts if PurePosixPath(mount.source).is_relative_to(path)]
        if mounts:
            yield container, any(mount.writes for mount in mounts)


def other_writers(guarded: Mapping[str, str], others: Iterable[Container]) -> list[str]:
    """Return a refusal for each running container that may write to a directory. `guarded` maps paths to names."""
    running = [container for container in others if container.is_running]
    return [
        f"container {container.name} is not part of the project, and writes to {name}: "
        f"docker stop {shell_words(container.name)}"
        for path, name in guarded.items()
        for container, writes in users_of(path, running)
        if writes
    ]
