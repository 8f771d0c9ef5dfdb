"""Finds the services that could never follow a volume to its copy, because other data stays on the lost node."""

from collections.abc import Collection, Sequence
from itertools import islice
from pathlib import PurePosixPath

from flota.manager.eligibility.eligibility import eligible_nodes
from flota.manager.homes.preflight.bind_sources import MAX_NODES, CheckTask, ask
from flota.manager.store import ReadTables
from flota.specs.messages.diagnostics import Wording
from flota.specs.volumes import failover
from flota.specs.volumes.claims import claims_of
from flota.v1.objects_pb2 import Node
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import NodeState


def followed_volume(spec: ServiceSpec, tables: ReadTables) -> str:
    """Return a volume of the service that fails over, by its own mount or by that of a stored service; or ""."""
    return failover.followed_volume(spec, _volumes_around(spec, tables))


def _volumes_around(spec: ServiceSpec, tables: ReadTables, ignored: Collection[str] = ()) -> set[str]:
    users = (user.spec for name in claims_of(spec).volumes.sources for user in tables.services.by("volume", name))
    others = (one for one in users if one.annotations.name not in (spec.annotations.name, *ignored))
    return failover.failover_volumes([spec, *others])


async def refusal(
    before: ServiceSpec | None,
    after: ServiceSpec,
    changed: Sequence[ServiceSpec],
    tables: ReadTables,
    check: CheckTask | None,
) -> Wording:
    """Return why `after` could never fail over, or "". `changed` are all specs that the change writes.

    What has kept the deployed service from failing over is no reason, so that it stays deployable.
    """
    if not (claims := failover.host_claims(after)) or not claims_of(after).volumes:
        return ""
    names = [one.annotations.name for one in changed]
    volume = failover.followed_volume(after, failover.failover_volumes(changed) | _volumes_around(after, tables, names))
    known = failover.host_claims(before).sources if before and followed_volume(before, tables) else set()
    ready = (node for node in tables.nodes if node.status.state == NodeState.NODE_STATE_READY)
    nodes = list(islice(eligible_nodes(after, ready, tables), MAX_NODES)) if volume else []
    for claim in (one for one in claims if volume and one.source not in known):
        if claim.is_volume or (check is not None and await _is_local(claim.source, nodes, check)):
            return (
                f"it could never fail over to the copy of volume {volume}, because {failover.in_words(claim)} stays on "
                "its node: " + failover.ways_out(after, volume)
            )
    return ""


async def _is_local(source: str, nodes: Sequence[Node], check: CheckTask) -> bool:
    """Whether all nodes say that the path, or the folder in which it would be created, is on no network file system."""
    fixed, template, _ = source.partition("{{")
    path = PurePosixPath(fixed.rpartition("/")[0] or "/" if template else source)
    for candidate in map(str, (path, *path.parents)):
        answers = await ask(nodes, [candidate], check)
        if answers.silent or answers.having:
            return not answers.silent and not any(answers.shared.values())
    return False
