"""Refuses new mounts of absolute paths that no node has: nothing tells a new folder from an unmounted share."""

import asyncio
from collections.abc import Collection, Sequence

from flota.manager.homes.preflight.forecast import listed
from flota.manager.homes.preflight.source_survey import Survey, created_by_tasks, written_parents
from flota.specs.messages.command_lines import shell_words
from flota.specs.services.replicas import max_replicas
from flota.specs.volumes.claims import claims_in
from flota.specs.volumes.missing_source import GIVE_FOLDER, is_docker_state, is_named_like_file, remedy
from flota.specs.volumes.writers import is_global
from flota.v1.objects_pb2 import Node
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount


async def refusal(
    specs: Sequence[ServiceSpec], written: Collection[str], of_project: Collection[str], survey: Survey
) -> str:
    """Return why the `written` services of a stack cannot start, or "".

    project_folders.py judges the paths `of_project`.
    """
    specs = [spec for spec in specs if spec.task.container.mounts]
    absent: list[tuple[ServiceSpec, str, list[Node]]] = []
    for spec in (spec for spec in specs if spec.annotations.name in written):
        await asyncio.sleep(0)
        has_tasks = not spec.stopped and (not spec.HasField("replicated") or max_replicas(spec))
        sources = survey.new_sources(spec).difference(of_project) if has_tasks else set()
        nodes = survey.nodes_of(spec) if sources else []
        nodes = survey.with_volumes(spec, nodes) or nodes
        for source in sorted(sources) if nodes else ():
            answers = await survey.ask(nodes, source, until_found=True)
            if not (answers.having or answers.silent or survey.is_home_down(source)):
                absent.append((spec, source, nodes))
    missing = {source for _, source, _ in absent}
    refused = []
    for spec, source, nodes in absent:
        await asyncio.sleep(0)
        if not created_by_tasks(source, specs) and missing.issuperset(written_parents(source, spec, specs)):
            refused.append((spec, source, nodes))
    return _explained(refused) if refused else ""


def _explained(refused: Sequence[tuple[ServiceSpec, str, list[Node]]]) -> str:
    paths = sorted({source for _, source, _ in refused})
    names = sorted({spec.annotations.name for spec, _, _ in refused})
    of_docker = [path for path in paths if is_docker_state(path) or path.endswith("/docker.sock")]
    advice = list(dict.fromkeys(map(remedy, of_docker)))
    if len(of_docker) < len(paths):
        advice.append("correct the path, or mount or copy what belongs there")
    if folders := [path for path in paths if path not in of_docker and _may_be_folder(path)]:
        ids = set.intersection(*({node.id for node in nodes} for _, _, nodes in refused))
        common = [node for node in refused[0][2] if node.id in ids]
        where = listed(common) if len(common) == 1 else "a node of the service"
        if len(common) != 1 and any(is_global(spec) for spec, _, _ in refused):
            where = "each node"
        advice += [f"for a new folder, run on {where}: mkdir -p {shell_words(*folders)}", GIVE_FOLDER]
    return f"no node that may run {', '.join(names)} has {', '.join(paths)}: {'; '.join(advice)}"


def _may_be_folder(path: str) -> bool:
    # A socket, a device and a file such as /etc/timezone are no claims.
    return not is_named_like_file(path) and bool(claims_in([Mount(type=Mount.TYPE_BIND, source=path)]))
