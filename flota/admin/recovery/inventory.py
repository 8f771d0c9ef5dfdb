"""Finds the nodes, volumes and targets in a swarm's backup. Pure."""

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import NamedTuple

from flota.specs.nodes.node_names import node_name
from flota.specs.services.replicas import replicas_of
from flota.specs.services.slice_meaning import record_in_backup
from flota.specs.services.task_templates import example_task, expand
from flota.specs.task_states import is_replica
from flota.specs.volumes.claims import Kind, volume_kind
from flota.specs.volumes.lineage import lineage_of
from flota.specs.volumes.volume_labels import ANONYMOUS
from flota.specs.volumes.writers import is_only_writer, on_loss
from flota.terminal.failures import CommandFailed
from flota.v1.backups_pb2 import BackupRepository, BackupStatus, BackupTarget
from flota.v1.objects_pb2 import Cluster, Node, Service, Task, VolumeHome
from flota.v1.recovery_pb2 import LostNode, LostVolume
from flota.v1.stack_pb2 import Stack
from flota.v1.store_pb2 import StoreSnapshot
from flota.v1.types_pb2 import Mount, OnLoss, TaskState, Volume


class _Use(NamedTuple):
    """A service's mount of a volume. `node_id` is empty for a slot without a task."""

    service: Service
    mount: Mount
    slot: int
    node_id: str


@dataclass
class State:
    """The objects of a backup that the plan depends on."""

    cluster: Cluster
    nodes: dict[str, Node]
    services: dict[str, Service]
    tasks: list[Task]
    homes: list[VolumeHome]
    targets: list[BackupTarget]
    statuses: list[BackupStatus]
    secrets: dict[str, bytes]
    stacks: list[Stack] = field(default_factory=list)

    @classmethod
    def parse(cls, data: bytes) -> State:
        """Read a serialized StoreSnapshot."""
        snapshot = StoreSnapshot.FromString(data)
        record_in_backup(snapshot)
        kinds = defaultdict(list)
        for one in snapshot.objects:
            if kind := one.WhichOneof("kind"):
                kinds[kind].append(getattr(one, kind))
        return cls(
            kinds["cluster"][0],
            {node.id: node for node in kinds["node"]},
            {service.id: service for service in kinds["service"]},
            kinds["task"],
            kinds["volume_home"],
            kinds["backup_target"],
            kinds["backup_status"],
            {secret.spec.annotations.name: secret.spec.data for secret in kinds["secret"]},
            kinds["stack"],
        )

    def access(self, target: BackupTarget) -> BackupRepository:
        """Read-only access to a target, with the secrets of the backup."""
        return BackupRepository(
            url=target.url,
            password=self.secrets.get(target.password_secret, b""),
            credentials=self.secrets.get(target.credentials_secret, b""),
            server_keys=target.server_keys,
            read_only=True,
        )

    def repositories(self) -> dict[str, BackupRepository]:
        """Read-only access to each target, by name."""
        return {one.name: self.access(one) for one in self.targets}

    def target_name(self, access: BackupRepository, name: str) -> str:
        """The name of the target that `access` opens, perhaps under a new URL. Raises CommandFailed."""
        same_url = [one for one in self.targets if one.url.rstrip("/") == access.url.rstrip("/")]
        same_password = [one for one in self.targets if self.access(one).password.strip() == access.password.strip()]
        found = [one for one in self.targets if one.name == name] if name else same_url or same_password or self.targets
        if len(found) != 1:
            names = ", ".join(sorted(one.name for one in self.targets))
            raise CommandFailed(f"which of the swarm's targets is {access.url}? Add --target with one of: {names}")
        if same_url and found[0] not in same_url:
            raise CommandFailed(f"{access.url} is the target {same_url[0].name}, not {name}: leave out --target")
        return found[0].name

    def tasks_of(self, service_id: str) -> Iterator[Task]:
        return (one for one in self.tasks if one.service_id == service_id)

    def lost_nodes(self) -> list[LostNode]:
        """Return all nodes, sorted by hostname."""
        nodes = sorted(self.nodes.values(), key=node_name)
        return [
            LostNode(
                id=one.id,
                hostname=node_name(one),
                labels=one.spec.annotations.labels,
                reserved_for=one.spec.reserved_for,
            )
            for one in nodes
        ]


def lost_volumes(state: State, backed_up: Mapping[str, bool]) -> list[LostVolume]:
    """Return the volumes that had data, sorted by name. Network shares and caches already have their source set.

    `backed_up` maps each volume with backups to whether its newest backup is newer than the swarm's.
    """
    uses = _uses(state)
    holders: dict[str, dict[str, Volume]] = defaultdict(dict)
    for node in state.nodes.values():
        for volume in node.description.volumes:
            is_unused = volume.name not in uses and volume.name not in backed_up
            is_derived = is_unused and (ANONYMOUS in volume.labels or volume.name.endswith(".copy"))
            if not is_derived and volume.options.get("type") != "tmpfs":
                holders[volume.name][node.id] = volume
    homes = defaultdict(list)
    for home in state.homes:
        homes[home.name].append(home.node_id)
    newer = {name for name, is_newer in backed_up.items() if is_newer or name in uses}
    found = []
    for name in sorted({*holders, *homes, *newer}):
        own, volumes = uses.get(name, []), holders[name]
        is_share = any(volume_kind(one.options) is Kind.SHARE for one in volumes.values())
        in_use = [id for id in volumes if any(use.node_id == id for use in own)]
        places = sorted(set(homes[name] or in_use or volumes))[: 1 if is_share else None] or [""]
        for node_id in places:
            lost = LostVolume(volume=volumes.get(node_id) or Volume(name=name), lost_node_id=node_id)
            here = [use for use in own if use.node_id in ("", node_id)] if len(places) > 1 else own
            lost.per_node = len(places) > 1 or any(_is_per_node(use) for use in here)
            _describe(lost, here, state, name in backed_up)
            _trace(lost, state)
            if is_share:
                lost.per_node, lost.source = False, LostVolume.SOURCE_SHARE
            found.append(lost)
    return found


def _is_per_node(use: _Use) -> bool:
    spec = use.service.spec
    is_global = spec.HasField("global") or spec.HasField("global_job")
    return (is_global and not use.mount.read_only) or ".Node." in use.mount.source


def _describe(lost: LostVolume, uses: list[_Use], state: State, is_backed_up: bool) -> None:
    lost.service_ids.extend(sorted({use.service.id for use in uses}))
    lost.slots.extend(sorted({f"{use.service.id}.{use.slot}" for use in uses if use.slot}))
    if len(lost.service_ids) == 1 and (uses[0].slot == 0 or ".Node." in uses[0].mount.source):
        lost.template, lost.slot = uses[0].mount.source if "{{" in uses[0].mount.source else "", uses[0].slot
    statuses = [
        one for one in state.statuses if one.volume == lost.volume.name and one.only_node_id in ("", lost.lost_node_id)
    ]
    lost.targets.extend(sorted({one.target for one in statuses}))
    if times := [one.last.time for one in statuses if one.HasField("last")]:
        lost.last_backup_at.CopyFrom(max(times, key=lambda time: time.ToNanoseconds()))
    for status in (one for one in statuses if one.HasField("last")):
        lost.last_backups[status.target].CopyFrom(status.last.time)
    writers = [use for use in uses if is_only_writer(use.service.spec, use.mount)] or uses
    is_cache = uses and all(on_loss(use.mount, state.cluster.spec) == OnLoss.ON_LOSS_EMPTY for use in writers)
    if is_cache and not is_backed_up and not times:
        lost.source = LostVolume.SOURCE_EMPTY


def _trace(lost: LostVolume, state: State) -> None:
    """Record the volume's lineage, last restore and last promotion, which distinguish current from obsolete data."""
    place = lost.volume.name, lost.lost_node_id
    home = next((one for one in state.homes if (one.name, one.node_id) == place), VolumeHome())
    if not lost.volume.options:
        lost.lineage.CopyFrom(home.lineage if home.HasField("lineage") else lineage_of(lost.volume))
    earlier = state.cluster.recovery
    for one in earlier.volumes:
        is_same = lost.lineage.created_at.seconds <= earlier.finished_at.seconds or not earlier.HasField("finished_at")
        if (one.volume.name, one.node_id) == place and one.done and one.snapshot_id and is_same:
            lost.restored_from = one.snapshot_id
            lost.restored_at.CopyFrom(lost.lineage.created_at)
    if home.HasField("promoted"):
        lost.min_copy_epoch = home.promoted.epoch + 1
    for swap in (one for one in home.restore.swaps if one.name == home.name and not home.restore.error):
        lost.min_copy_epoch = home.epoch
        # Only the volume names record a restore's backup id and start time. The time is rounded down to a second.
        lost.restored_from = swap.restored.partition(f"{home.name}.restored-")[2]
        if began := re.search(r"(\d{8}-\d{6})-\w+$", swap.kept):
            lost.restored_at.FromDatetime(datetime.strptime(f"{began[1]}Z", "%Y%m%d-%H%M%S%z") + timedelta(seconds=1))
        # While the restore was downloading, the old data may still have been backed up to a different target. Move
        # `restored_at` past such backups, so that they count as obsolete.
        unsaved = (one.last.time for one in state.statuses if one.unsaved_restore and one.volume == home.name)
        ends = [time.ToNanoseconds() + 1 for time in unsaved]
        lost.restored_at.FromNanoseconds(max([lost.restored_at.ToNanoseconds(), *ends]))
        if home.restore.active:
            lost.conflict = f"it was being restored in place from {lost.restored_from or swap.restored}"


def _uses(state: State) -> dict[str, list[_Use]]:
    wanted = defaultdict(list)
    for task in state.tasks:
        if is_replica(task) and task.desired_state <= TaskState.TASK_STATE_COMPLETE:
            wanted[task.service_id].append((task.slot, task.node_id))
    found = defaultdict(list)
    for service in state.services.values():
        for slot, node_id in wanted[service.id] or _default_places(service, state):
            task = example_task(service, slot=slot, node_id=node_id)
            for mount in service.spec.task.container.mounts:
                if mount.type == Mount.TYPE_VOLUME and (name := expand(mount.source, task, state.nodes.get(node_id))):
                    found[name].append(_Use(service, mount, slot, node_id))
    return dict(found)


def _default_places(service: Service, state: State) -> Iterator[tuple[int, str]]:
    """The slots and nodes of a service without tasks."""
    if service.spec.HasField("global") or service.spec.HasField("global_job"):
        return ((0, node_id) for node_id in state.nodes)
    return ((slot, "") for slot in range(1, max(replicas_of(service), 1) + 1))
