"""Chooses the package for `flota node add`: the user's file, else the swarm's package, else this CLI's release."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

from flota.admin.packaging import sources
from flota.admin.packaging.versions import is_build_of, is_newer, own_version
from flota.admin.provisioning import checks
from flota.admin.provisioning.facts import Facts
from flota.admin.upgrade.packages import NoSwarmPackage, PackageFile, own_package, swarm_package
from flota.client.session import Session
from flota.integrations.package_files import running_version
from flota.terminal.failures import CommandFailed
from flota.v1.objects_pb2 import Node

# The package, or the failure to get it, by architecture.
type _Found = dict[str, PackageFile | CommandFailed]


class Packages:
    """Provides the package for each machine. Each architecture's package is fetched or built once, into `folder`."""

    def __init__(
        self,
        files: Mapping[str, PackageFile],
        session: Session | None,
        nodes: Sequence[Node],
        folder: Path,
        build: Callable[[str, Path, str], Awaitable[PackageFile]] = own_package,
    ) -> None:
        self._build = build
        self._files, self._session, self._nodes, self._folder = files, session, nodes, folder
        self._of_swarm: _Found = {}
        self._own: _Found = {}

    async def for_machine(self, facts: Facts) -> PackageFile | None:
        """Return the package to install, or None to keep the running flota. Raises CommandFailed, one obstacle per
        line.
        """
        may_stay = bool(facts.state) and not self._files
        try:
            if obstacles := list(checks.installation_obstacles(facts)):
                raise CommandFailed(obstacles)
            file = await self._choose(facts)
        except CommandFailed:
            if may_stay:
                return None
            raise
        if file is None or not facts.state or facts.installed != file.package.version:
            return file
        return file if self._files and file.package.sha256 not in facts.kept else None

    async def _choose(self, facts: Facts) -> PackageFile | None:
        architecture, own = facts.architecture, own_version()
        if self._files:
            if architecture not in self._files:
                raise CommandFailed(f"it needs flota's package for {architecture}: give --package for that one, too")
            return self._files[architecture]
        if self._session is not None:
            try:
                return await _once(self._of_swarm, architecture, partial(self._fetch, self._session))
            except NoSwarmPackage as error:
                if is_build_of(error.version, sources.own_sources()):
                    own = error.version
                if error.version != own:
                    raise CommandFailed(
                        f"{error}, and this command makes packages of flota {own}: use a command of the swarm's "
                        "release, upgrade the swarm first (flota upgrade), or give --package FILE"
                    ) from None
        # Keep a flota that pip or uv installed, or a newer package: the machine's owner chose it.
        if facts.state and not running_version() and not (facts.installed and is_newer(own, facts.installed)):
            return None
        return await _once(self._own, architecture, lambda wanted: self._build(wanted, self._folder, own))

    async def _fetch(self, session: Session, architecture: str) -> PackageFile:
        with session.typed_errors():
            return await swarm_package(session, self._nodes, architecture, self._folder)


async def _once(found: _Found, architecture: str, get: Callable[[str], Awaitable[PackageFile]]) -> PackageFile:
    if architecture not in found:
        try:
            found[architecture] = await get(architecture)
        except CommandFailed as error:
            found[architecture] = error
    if isinstance(result := found[architecture], CommandFailed):
        raise result
    return result
