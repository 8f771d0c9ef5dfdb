"""Chooses the version that `flota upgrade` installs, and the nodes that get it.

Nodes are upgraded by version. This command's code therefore gets a version of its own if another build has the
release's version. The functions block, to read this command's files and its clone's history.
"""

from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, replace

from flota.admin.packaging import sources
from flota.admin.packaging.libraries import PROCESSORS
from flota.admin.packaging.versions import build_version, is_build_of, is_newer, own_version, release_of
from flota.admin.upgrade.plan import Snapshot, hindrance, in_order, is_done, name_of, offered
from flota.admin.upgrade.release_gap import gap_to
from flota.client.errors import Lines
from flota.integrations.package_files import running_version
from flota.terminal.failures import CommandFailed
from flota.v1.objects_pb2 import Node
from flota.v1.upgrades_pb2 import NodeRelease, Package, PackageSources


@dataclass(frozen=True)
class Target:
    """The version to install, and what that means for each node."""

    # Empty if there is none.
    version: str
    # The nodes to upgrade, in order.
    due: Sequence[Node]
    # The ids of the nodes that get a package that this command builds.
    supplied: Set[str]
    # Why a node cannot be upgraded, or "", by node id.
    hindrances: Mapping[str, str]
    # Why the command must change nothing, or "".
    refusal: Lines = ""


def choose(snapshot: Snapshot, asked: str, packages: Sequence[Package], flags: str) -> Target:
    """Return the target for the version of --to, the files of --package, or neither. Raises CommandFailed.

    `flags` select the swarm in the commands that a refusal prints.
    """
    target = _wanted(snapshot, asked, packages)
    if target.version and (gap := gap_to(target.version, snapshot, flags)):
        return Target(target.version, [], set(), dict.fromkeys(target.hindrances, gap.summary), gap.refusal)
    return target


def _wanted(snapshot: Snapshot, asked: str, packages: Sequence[Package]) -> Target:
    if packages:
        return _target(snapshot, packages[0].version, set(), packages)
    own = sources.own_sources()
    releases = snapshot.releases
    if asked:
        is_own = asked == own_version() or is_build_of(asked, own)
        return _target(snapshot, asked, {one for one in releases if is_own and asked not in releases[one].available})
    if _knows_later_release(snapshot):
        return _from_package_sources(snapshot)
    version = _version_of_own_code(list(releases.values()), own)
    if refusal := _downgrade(snapshot, own, version):
        return Target(version, [], set(), {node.id: refusal for node in snapshot.nodes}, refusal)
    # A node that stores a package file of this version is supplied too, because the file may be another build.
    return _target(snapshot, version, {one for one in releases if releases[one].offered != version})


def _target(snapshot: Snapshot, version: str, supplied: Set[str], packages: Sequence[Package] = ()) -> Target:
    makeable = [Package(version=version, architecture=architecture) for architecture in PROCESSORS]
    hindrances = {
        node.id: hindrance(node, snapshot.releases.get(node.id), version, makeable if node.id in supplied else packages)
        for node in snapshot.nodes
    }
    able = [node for node in in_order(snapshot.nodes) if not hindrances[node.id]]
    due = [node for node in able if not is_done(snapshot.releases[node.id], version)]
    return Target(version, due, supplied, hindrances)


def _knows_later_release(snapshot: Snapshot) -> bool:
    own = release_of(own_version())
    versions = (version for release in snapshot.releases.values() for version in (release.offered, release.running))
    return any(is_newer(release_of(version), own) for version in versions)


def _from_package_sources(snapshot: Snapshot) -> Target:
    versions = offered(snapshot.releases.values())
    if len(versions) > 1:
        raise CommandFailed(f"nodes are offered several releases, {' and '.join(versions)}: choose one with --to")
    if versions:
        return _target(snapshot, versions[0], set())
    refusal = (
        f"no node's package sources offer flota, and this command, {own_version()}, is older than a node's release "
        "(details: flota upgrade --check)"
    )
    return replace(_target(snapshot, "", set()), refusal=refusal)


def _version_of_own_code(releases: Sequence[NodeRelease], own: PackageSources) -> str:
    version = own_version()
    if running_version():
        return version
    builds = [one for one in releases if release_of(one.running) == version and one.sources.digest]
    of_other_code = {one.running for one in builds if one.sources.digest != own.digest}
    if of_this_code := {one.running for one in builds} - of_other_code:
        return max(of_this_code)
    # A repository's package of this release need not have a clone's code.
    if of_other_code or (own.commit and version in offered(releases)):
        return build_version(version, own)
    return version


def _downgrade(snapshot: Snapshot, own: PackageSources, version: str) -> str:
    """Describe a node that would lose changes by this command's build; empty if there is none."""
    builds: dict[str, Node] = {}
    for node in snapshot.nodes:
        release = snapshot.releases.get(node.id, NodeRelease())
        if release.running != version and release_of(release.running) == release_of(version):
            builds.setdefault(release.sources.digest, node)
    for node in builds.values():
        if sources.lack_changes_of(own, snapshot.releases[node.id].sources):
            return (
                f"{name_of(node)} runs a build of flota {release_of(version)} with changes that this command lacks: "
                f"update it (git pull), or install its code anyway with --to {version}"
            )
    return ""
