"""The recovery steps that follow restoring the swarm's state. Each step skips work that an earlier run completed."""

import asyncio
from collections.abc import Sequence
from contextlib import aclosing
from typing import NoReturn

import grpc

from flota.admin.recovery.backup_selection import full_name, is_needed, unrestored_storage
from flota.admin.recovery.target_contents import repository
from flota.client.session import Session
from flota.client.text.formatting import since
from flota.client.watch import Selector, View, watch_until
from flota.integrations.restic.access import ResticError
from flota.integrations.restic.streams import fetch_stream
from flota.specs.images.image_references import ImageReference
from flota.specs.messages.command_lines import shell_words
from flota.terminal.failures import BadFlag, CommandFailed
from flota.terminal.output.screen import echo
from flota.v1.backups_pb2 import BackupRepository, PlanRecoveryRequest, RecoverVolumeRequest
from flota.v1.control_pb2 import GetJoinTokensRequest, ListNodesRequest
from flota.v1.local_pb2 import Image, ListImagesRequest, LoadImageRequest, TagImageRequest
from flota.v1.objects_pb2 import Node
from flota.v1.recovery_pb2 import LostVolume, Recovery
from flota.v1.types_pb2 import NodeState


def fail(failures: Sequence[str]) -> NoReturn:
    """End the command, and leave the recovery unfinished."""
    lines = [f"  {failure}" for failure in failures]
    raise CommandFailed(
        ["the recovery is incomplete:", *lines, "Remove the causes, and continue with `flota recover`."]
    )


def node_mapping(recovery: Recovery, asked: Sequence[str], hostnames: Sequence[str]) -> dict[str, str]:
    """Map each lost node's ID to its replacement's hostname: from `--map`, else the same hostname. Raises BadFlag."""
    is_single = len(recovery.nodes) == len(hostnames) == 1
    mapping = {
        one.id: hostnames[0] if is_single else one.hostname
        for one in recovery.nodes
        if not one.replacement_id and (is_single or one.hostname in hostnames)
    }
    mapping |= {
        one.id: one.awaited_hostname for one in recovery.nodes if one.awaited_hostname and not one.replacement_id
    }
    for text in asked:
        old, is_pair, new = text.partition("=")
        found = [one for one in recovery.nodes if old in (one.hostname, one.id)]
        if not found or (is_pair and not new):
            names = ", ".join(one.hostname for one in recovery.nodes)
            raise BadFlag(f"invalid --map {text!r}: LOST or LOST=NODE is needed, where LOST is one of {names}")
        mapping |= {one.id: new or one.hostname for one in found}
    return mapping


def planned_mapping(recovery: Recovery, asked: Sequence[str], own: str) -> dict[str, str]:
    """Return what `node_mapping` will be once the nodes named by `--map` have joined. Raises BadFlag."""
    return node_mapping(recovery, asked, sorted({own, *node_mapping(recovery, asked, []).values()}))


async def replace_nodes(session: Session, limit: float | None) -> Recovery:
    """Wait for the nodes named by `--map`, and record them as replacements. Raises CommandFailed."""
    recovery = await session.recoveries.PlanRecovery(PlanRecoveryRequest())
    own = (await session.info()).description.hostname
    awaited = {own, *node_mapping(recovery, [], []).values()}
    ready = _ready((await session.control.ListNodes(ListNodesRequest())).nodes)
    if missing := sorted(awaited - ready.keys() - {own}):
        token = (await session.control.GetJoinTokens(GetJoinTokensRequest())).tokens.worker
        address = (await session.info()).managers[0].address
        echo(f"Waiting for {', '.join(missing)}. On each of them, run:", "")
        echo(f"    flota swarm join --token {shell_words(token, address)}", "")

    def have_joined(view: View) -> bool:
        ready.clear()
        ready.update(_ready(list(view.nodes.values())))
        return awaited <= ready.keys()

    try:
        async with asyncio.timeout(limit):
            await watch_until(session, [Selector(kind="node")], have_joined)
    except TimeoutError:
        advice = "join it, or name another with --map LOST=NODE"
        fail([f"node {name} has not joined within {limit:g} s: {advice}" for name in sorted(awaited - ready.keys())])
    mapping = node_mapping(recovery, [], list(ready))
    request = PlanRecoveryRequest(replacements={id: ready[name] for id, name in mapping.items()}, nodes_joined=True)
    replaced = await session.recoveries.PlanRecovery(request)
    for lost in recovery.nodes:
        if lost.id in mapping and not lost.replacement_id:
            echo(f"Node {mapping[lost.id]} replaces the lost node {lost.hostname}.")
    return replaced


def _ready(nodes: Sequence[Node]) -> dict[str, str]:
    return {one.description.hostname: one.id for one in nodes if one.status.state == NodeState.NODE_STATE_READY}


async def load_images(session: Session, access: BackupRepository, recovery: Recovery) -> dict[str, str]:
    """Load the backup's images on this node; other nodes fetch them from here. Returns errors by image reference."""
    present = (await session.agent.ListImages(ListImagesRequest())).images
    failures: dict[str, str] = {}
    for snapshot_id in dict.fromkeys(one.snapshot_id for one in recovery.images):
        references = [one.reference for one in recovery.images if one.snapshot_id == snapshot_id]
        tags = [one for one in references if not one.startswith("sha256:")]
        image_id = next((one.id for one in present if one.id in references), "")
        # Do not tag an existing image again after the services have started: a user may have moved the tag since.
        if recovery.started and all(_has(present, one) for one in references):
            continue
        try:
            image_id = image_id or await _load(session, access, snapshot_id)
            for tag in tags:
                await session.agent.TagImage(TagImageRequest(source=image_id, target=tag))
            echo(f"Image {ImageReference.parse(tags[0]).familiar if tags else image_id[:19]} restored.")
        except ResticError as error:
            failures |= dict.fromkeys(references, str(error))
        except grpc.aio.AioRpcError as error:
            failures |= dict.fromkeys(references, error.details() or "")
    return failures


def _has(images: Sequence[Image], reference: str) -> bool:
    tags = (str(ImageReference.parse(name)) for image in images for name in image.references)
    return any(image.id == reference for image in images) or reference in tags


async def _load(session: Session, access: BackupRepository, snapshot_id: str) -> str:
    """Load an image from the backup, and return its ID."""
    call = session.agent.LoadImage()
    try:
        async with aclosing(fetch_stream(repository(access, images=True), snapshot_id)) as parts:
            async for part in parts:
                await call.write(LoadImageRequest(data=part))
        await call.done_writing()
    except asyncio.InvalidStateError:
        # The worker has closed the call. Awaiting the call below raises the reason.
        pass
    except ResticError:
        call.cancel()
        raise
    return (await call).images[0].id


async def restore_volumes(session: Session, recovery: Recovery) -> list[str]:
    """Restore the volumes and return the failures. An unused volume without a backup causes only a warning."""
    failures = []
    names = {one.id: one.description.hostname for one in (await session.control.ListNodes(ListNodesRequest())).nodes}
    for index, volume in enumerate(recovery.volumes):
        name = full_name(volume, recovery)
        if volume.done:
            continue
        if not is_needed(volume):
            echo(f"Warning: volume {name}, which no service mounts, is not restored: {volume.problem}", err=True)
            continue
        try:
            answer = await session.recoveries.RecoverVolume(RecoverVolumeRequest(index=index))
        except grpc.aio.AioRpcError as error:
            failures.append(f"volume {name}: {error.details()}")
            continue
        node = names.get(answer.volumes[index].node_id, "a new node")
        reason = ", which is newer than any backup" if volume.automatic else ""
        if volume.source == LostVolume.SOURCE_BACKUP:
            echo(f"Volume {name} restored on {node} from backup {volume.snapshot_id[:8]}.")
        elif volume.source == LostVolume.SOURCE_COPY:
            synced_at = answer.volumes[index].synced_at
            age = f", synced {since(synced_at).lower()}" if synced_at.seconds else ""
            echo(f"Volume {name} restored from its copy on {node}{age}{reason}.")
        elif storage := unrestored_storage(volume):
            echo(f"Volume {name} {storage}.")
        elif volume.source == LostVolume.SOURCE_EXISTING:
            echo(f"Volume {name} kept as it is on {node}{reason}.")
        elif volume.source == LostVolume.SOURCE_EMPTY:
            echo(f"Volume {name} starts empty.")
    return failures
