"""A container for one build step. It runs in the foreground, and its changes are read from its upper directory.

It is confined like any other container (bundle.py), but has no monitor and no log, because it does not outlive the
call. Its files are in the usual container directories, so the next worker removes them after a crash.
"""

import os
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path

from flota.base.background import in_thread, to_the_end
from flota.base.files import path_checks
from flota.base.processes import programs
from flota.worker.runtime.configuration import bundle, mount_config
from flota.worker.runtime.configuration.bundle import HostMount
from flota.worker.runtime.container import Container
from flota.worker.runtime.create import Maker
from flota.worker.runtime.execution import processes
from flota.worker.runtime.filesystem import mount_points, mounts, rootfs, rootfs_paths
from flota.worker.runtime.filesystem.image_lookups import ImageLookups
from flota.worker.runtime.filesystem.rootfs import ContainerPaths

_CHUNK = 32 << 10


@dataclass(frozen=True)
class Tree:
    """A file tree: either layers (names, lowest first) or a directory in STATE."""

    layers: tuple[str, ...] = ()
    directory: Path | None = None


class Workspace:
    """A build step's container and mounts. `Runtime.workspace` creates and removes it. Methods raise OSError."""

    def __init__(self, maker: Maker, paths: ContainerPaths) -> None:
        self._maker = maker
        self._paths = paths
        self._count = 0
        self.id = paths.bundle.name
        # Holds the file changes made through `run` or `writable`, in overlayfs's format.
        self.upper = paths.state / "upper"

    def directory(self) -> Path:
        """A new, empty directory in STATE, which is removed with the workspace."""
        self._count += 1
        made = self._paths.state / str(self._count)
        made.mkdir(parents=True)
        made.chmod(0o755)
        return made

    async def readable(self, tree: Tree) -> Path:
        """Return a path at which this process can read the tree."""
        return tree.directory or await self._overlay(tree, await in_thread(self.directory))

    async def writable(self, tree: Tree) -> Path:
        """Return a path at which this process can modify the tree. Call it at most once, and not with `run`."""
        await in_thread(self.upper.mkdir, parents=True)
        return await self._overlay(tree, self.upper)

    async def view(self, target: str, tree: Tree, part: str, *, read_only: bool) -> HostMount:
        """Return a mount, for `run`, of a file or directory in a tree. Writes to it are discarded."""
        return await self._bind(
            target, await self._overlay(tree, await in_thread(self.directory), shifted=True), part, read_only
        )

    async def share(self, target: str, directory: Path, part: str, *, read_only: bool = False) -> HostMount:
        """Return a mount, for `run`, of a directory in STATE or a path within it."""
        users = self._maker.users
        seen = users.inside(directory) if users is not None else directory
        return await self._bind(target, seen, part, read_only)

    async def _bind(self, target: str, root: Path, part: str, read_only: bool) -> HostMount:
        place = self._mount_point()
        await to_the_end(self._maker.mounter.call(mounts.bind_inside, root, part or "/", place))
        return mount_config.file(target, place, read_only=read_only)

    def _mount_point(self) -> Path:
        self._count += 1
        parent = self._paths.bundle / "mounts"
        parent.mkdir(parents=True, exist_ok=True)
        return parent / str(self._count)

    async def _overlay(self, tree: Tree, upper: Path, *, shifted: bool = False) -> Path:
        """Mount an overlay of the tree. With `shifted`, it is idmapped for the container's user namespace."""
        place = self._mount_point()
        work = await in_thread(self.directory)
        base = tree.directory if tree.directory is not None else await in_thread(self.directory)
        place.mkdir()
        users, mounter = self._maker.users if shifted else None, self._maker.mounter

        def mount() -> None:
            with users.acting() if users is not None else nullcontext():
                seen = users.inside if users is not None else None
                mounter.overlay(place, base, tree.layers, upper, work, seen=seen, self_contained=True)

        await to_the_end(mounter.call(mount))
        return place

    async def run(
        self, container: Container, wanted: Sequence[HostMount], write: Callable[[bytes], Awaitable[None]]
    ) -> int:
        """Run the container, pass its output to `write`, and return its exit status. Raises ContainerError."""
        stubs = await to_the_end(self._maker.mounter.call(self._prepare, container, wanted))
        reader, writer = os.pipe()
        try:
            try:
                # Any user in the container may open /dev/stdout.
                os.fchmod(writer, 0o666)
                with processes.no_input() as nothing:
                    process = programs.start(
                        self._maker.program.arguments("run", "--bundle", str(self._paths.bundle), self.id),
                        stdin=nothing,
                        stdout=writer,
                        stderr=writer,
                        start_new_session=True,
                    )
            finally:
                os.close(writer)
            try:
                while True:
                    await programs.readable(reader)
                    if not (chunk := os.read(reader, _CHUNK)):
                        break
                    await write(chunk)
                await processes.ended(process)
            finally:
                process.kill()
                await to_the_end(processes.ended(process))
        finally:
            os.close(reader)
        await in_thread(self._remove_stubs, stubs)
        return process.returncode

    def _prepare(self, container: Container, wanted: Sequence[HostMount]) -> set[Path]:
        """On the mounting thread: write the bundle. Returns the mount points that the image lacks."""
        maker, paths = self._maker, self._paths
        lookups = ImageLookups()
        account, own = rootfs.assemble(container, paths, maker.mounter, lookups, maker.users, self_contained=True)
        # As in BuildKit, /etc/hostname is an ordinary file.
        placed = mount_config.arrange(wanted, (one for one in own if one.target != "/etc/hostname"))
        placed = mount_points.resolve(paths.rootfs, placed)
        users = maker.users.path if maker.users is not None else None
        config = bundle.configuration(container, account, placed, paths.rootfs, maker.machine(), users=users)
        # The environment may contain secrets. They do not reach the disk, because the RUN directory is in memory.
        paths.config.touch(0o600)
        paths.config.write_text(maker.filters.text(config))
        with maker.users.acting() if maker.users is not None else nullcontext():
            return mount_points.make_parents(paths.rootfs, mount_points.targets_of(placed))

    def _remove_stubs(self, stubs: set[Path]) -> None:
        """Remove the created mount points from the step's changes, unless the container has put content into them."""
        for stub in sorted(stubs, reverse=True):
            path = self.upper / stub
            with suppress(OSError):
                # The container may have replaced a parent with a link.
                if rootfs_paths.resolve(self.upper, str(stub)) != path:
                    continue
                if path_checks.is_dir(path):
                    path.rmdir()
                elif path_checks.is_file(path) and not path.stat().st_size:
                    path.unlink()
