"""Asks the nodes for the bind sources of one deploy, where a refusal or a new folder depends on the answers."""

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from itertools import batched
from pathlib import PurePosixPath

from flota.manager.eligibility.eligibility import eligible_nodes
from flota.manager.homes.placement import common_homes
from flota.manager.homes.preflight.bind_sources import MAX_NODES, Answers, CheckTask, ask
from flota.manager.store import ReadTables
from flota.specs.volumes.claims import claims_of
from flota.specs.volumes.host_paths import required_sources
from flota.v1.objects_pb2 import BindHome, Node
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import NodeState

# Seconds. After ten, a node reports a path on a share that hangs as one that it lacks.
_TIMEOUT = 8.0


class Survey:
    """Remembers the answers. A node that has failed to answer is not asked again."""

    def __init__(self, tables: ReadTables, check: CheckTask) -> None:
        self.tables, self._check = tables, check
        self._has: dict[tuple[str, str], bool] = {}
        self._unreachable: set[str] = set()

    def nodes_of(self, spec: ServiceSpec, *, ready: bool = True) -> list[Node]:
        """The ready nodes that may run the service, or those that are not ready."""
        return list(eligible_nodes(spec, (node for node in self.tables.nodes if _is_ready(node) == ready), self.tables))

    def with_volumes(self, spec: ServiceSpec, nodes: Sequence[Node]) -> list[Node]:
        """Those of the nodes that have the service's existing volumes. Its tasks start on no other."""
        kept = list(nodes)
        for mount in common_homes.fixed_volumes(spec, self.tables):
            homes = {home.node_id for home in self.tables.volume_homes.by("name", mount.source)}
            if ids := homes or {node.id for node in self.tables.nodes.by("volume", mount.source)}:
                kept = [node for node in kept if node.id in ids]
        return kept

    async def ask(self, nodes: Sequence[Node], source: str, *, until_found: bool = False) -> Answers:
        """Ask the nodes for a path. With `until_found`, the answers may end with the first nodes that have it."""
        answers = Answers()
        for batch in batched(nodes, MAX_NODES):
            new = [node for node in batch if (node.id, source) not in self._has and node.id not in self._unreachable]
            said = await ask(new, [source], self._check, asyncio.get_running_loop().time() + _TIMEOUT)
            self._has |= {(node.id, source): True for node in said.having}
            self._has |= {(node.id, source): False for node in said.lacking}
            self._unreachable.update(node.id for node in said.silent)
            for node in batch:
                has = self._has.get((node.id, source))
                (answers.silent if has is None else answers.having if has else answers.lacking).append(node)
            if until_found and answers.having:
                break
        return answers

    def homes_around(self, source: str) -> list[BindHome]:
        """The homes of the path, and of the paths above and below it, whichever service they belong to."""
        homes = (home for home in self.tables.bind_homes if home.node_id)
        return [home for home in homes if is_within(home.path, source) or is_within(source, home.path)]

    def is_home_down(self, source: str) -> bool:
        """Whether a node that has had the path cannot be asked."""
        nodes = (self.tables.nodes.get(home.node_id) for home in self.tables.bind_homes if home.path == source)
        return any(node is not None and not _is_ready(node) for node in nodes)

    def new_sources(self, spec: ServiceSpec) -> set[str]:
        """The paths that the spec needs, and that its deployed service does not mount."""
        deployed = self.tables.services.by_name(spec.annotations.name)
        before = {mount.source for mount in deployed.spec.task.container.mounts} if deployed is not None else set()
        before |= required_sources(deployed.spec.task.container.mounts) if deployed is not None else set()
        return required_sources(spec.task.container.mounts) - before


def _is_ready(node: Node) -> bool:
    return node.status.state == NodeState.NODE_STATE_READY


def is_within(path: str, folder: str) -> bool:
    """Whether the path is that folder, or below it."""
    return f"{path}/".startswith(f"{folder.rstrip('/')}/")


def created_by_tasks(source: str, specs: Iterable[ServiceSpec]) -> bool:
    """Whether the node of one of these services creates the path, for `create_host_path`."""
    mounts = (mount for spec in specs for mount in spec.task.container.mounts)
    return any(mount.bind_create_source and is_within(mount.source, source) for mount in mounts)


def written_parents(source: str, user: ServiceSpec, specs: Iterable[ServiceSpec]) -> Iterator[str]:
    """Yield the folders above the path that other services write to. Their programs may create it."""
    parents = set(map(str, PurePosixPath(source).parents))
    for spec in specs:
        if spec.annotations.name != user.annotations.name:
            yield from (claim.source for claim in claims_of(spec).binds.written if claim.source.rstrip("/") in parents)
