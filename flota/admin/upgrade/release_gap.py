"""Refuses an upgrade that would run this release beside one that is not its neighbour (docs/reference/upgrades.md)."""

from typing import NamedTuple

from flota.admin.packaging import sources
from flota.admin.upgrade.plan import Snapshot, in_order, name_of
from flota.client.errors import Lines
from flota.integrations.package_files import NOT_PACKAGED
from flota.specs.features import OLDEST_COMMIT, OLDEST_LEVEL, OLDEST_RELEASE, is_too_old, level_of
from flota.specs.messages.command_lines import shell_words
from flota.v1.types_pb2 import NodeState
from flota.v1.upgrades_pb2 import NodeRelease


class Gap(NamedTuple):
    """Why the swarm cannot go to a version in one step: in a few words, and with the commands that lead there."""

    summary: str
    refusal: Lines


def gap_to(version: str, snapshot: Snapshot, flags: str) -> Gap | None:
    """Return what rules out a rolling upgrade to `version`. `flags` select the swarm in a command. Blocks."""
    # An absent node stops no upgrade. If it returns with an old release, the new leader refuses it.
    present = (node for node in in_order(snapshot.nodes) if node.status.state == NodeState.NODE_STATE_READY)
    running = [(name_of(node), node.description.engine.version) for node in present]
    if is_too_old(version):
        if all(level_of(release) <= OLDEST_LEVEL for _, release in running):
            return None
        summary = f"flota {version} cannot run beside the swarm's release"
        return Gap(summary, f"{summary}; the oldest that can is {OLDEST_RELEASE}")
    if level_of(version) == OLDEST_LEVEL:
        return None
    if old := [f"{name} ({release})" for name, release in running if is_too_old(release)]:
        return Gap(f"the swarm needs flota {OLDEST_RELEASE} first", _both_ways(version, old, snapshot, flags))
    if snapshot.feature_level < OLDEST_LEVEL:
        summary = f"the upgrade to {OLDEST_RELEASE} has not taken effect yet"
        return Gap(summary, f"{summary}: try again when all managers have run it, and been reachable, for ten minutes")
    return None


def _both_ways(version: str, old: list[str], snapshot: Snapshot, flags: str) -> list[str]:
    errors = {node_id: release.error for node_id, release in snapshot.releases.items()}
    by_hand = ", ".join(name_of(node) for node in in_order(snapshot.nodes) if errors.get(node.id) == NOT_PACKAGED)
    packaged = [release for release in snapshot.releases.values() if not release.error]
    rolling, at_once = [], []
    if packaged or not by_hand:
        rolling += [
            f"Upgrade to {OLDEST_RELEASE} first, wait ten minutes, and repeat this command:",
            *(f"  {command}" for command in _upgrade_to_oldest(packaged, flags)),
        ]
        at_once += ["Then install the package on every node, workers first:", f"  {_install(version, packaged)}"]
    if by_hand:
        rolling += [
            f"This command skips {by_hand}, where no package is installed. Install {OLDEST_RELEASE} there, "
            "one node at a time, workers first:",
            *_install_by_hand(OLDEST_COMMIT),
            f"Ten minutes after the last manager, install {version} in the same way.",
        ]
        at_once += [f"Then install {version} on {by_hand}, workers first:", *_install_by_hand("COMMIT")]
    return [
        f"nothing was changed: flota {version} cannot run beside {', '.join(old)}",
        *rolling,
        "Or upgrade all nodes at once, with an outage. Stop every node, managers first:",
        "  systemctl stop flota-handover flota",
        *at_once,
    ]


def _upgrade_to_oldest(releases: list[NodeRelease], flags: str) -> list[str]:
    upgrade = f"flota{flags} upgrade --to {OLDEST_RELEASE}"
    if releases and all(OLDEST_RELEASE in (one.running, *one.available) for one in releases):
        return [upgrade]
    folder, origin = f"flota-{OLDEST_RELEASE}", sources.repository_with(OLDEST_COMMIT) or "FLOTA_URL"
    return [
        f"git clone {shell_words(origin, folder)}",
        f"git -C {shell_words(folder)} checkout {OLDEST_COMMIT}",
        f"{folder}/tools/{upgrade}",
    ]


def _install(version: str, releases: list[NodeRelease]) -> str:
    if releases and all(release.offered == version for release in releases):
        return f"apt install flota={shell_words(version)}"
    file = f"./flota_{shell_words(version)}_$(dpkg --print-architecture).deb"
    return f"apt install {file}    # a copy of your package, or of that of make deb"


def _install_by_hand(commit: str) -> list[str]:
    return [
        f"  pip install git+FLOTA_URL@{commit} && flota setup    # or uv tool install",
        f"  git checkout {commit} && tools/flota setup    # instead, in a checkout",
    ]
