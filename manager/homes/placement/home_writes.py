"""Creates and changes the homes of volumes. Pure.

The scheduler calls `claim` in the transaction that assigns a task. tracking/home_tracker.py updates homes afterwards.
"""

import copy
import hashlib
from collections.abc import Iterable

from flota.manager.homes.placement import maintenance
from flota.manager.homes.placement.homes import (
    is_irreplaceable,
    is_missing,
    kept_from_global,
    last_run,
    own_home,
    volume_claims,
)
from flota.manager.homes.placement.task_data import missing_on
from flota.manager.homes.states import lineages
from flota.manager.store import ReadTables, Transaction
from flota.specs.nodes.node_names import node_name
from flota.specs.volumes.copies import is_copied
from flota.v1.objects_pb2 import Node, Service, Task, VolumeCopy, VolumeHome, VolumeMove


def claim(tx: Transaction, task: Task, node: Node) -> bool:
    """Make `node` the home of the task's volumes. Return False, and write nothing, if the task may not run there."""
    if missing_on(node, task, tx):
        return False
    if maintenance.why_waits(task, tx):
        return False
    for volume in list(volume_claims(task, tx)):
        service, name, home, writers = volume.service, volume.name, volume.home, volume.writers
        if service.spec.annotations.name in writers:
            if home is not None and not _binds_elsewhere(home, service, node, tx):
                write(tx, home, node, writers)
            else:
                settle(tx, name, service.spec.annotations.name, node, task.id)
        elif home is None:
            write(tx, _new_home(name, tx, task.id), node, writers)
        else:
            # Only a writer can change a volume's home.
            tx.require(home)
    return True


def expect_volumes(task: Task, node: Node, tables: ReadTables) -> None:
    """Record in the task which volumes must already exist, because the node may lose a disk before the task starts."""
    names = list(kept_from_global(task, tables))
    for volume in volume_claims(task, tables):
        name, home = volume.name, volume.home
        if home is None or not (is_copied(volume.mount) or is_irreplaceable(home, volume.on_loss, tables)):
            continue
        has_arrived = home.node_id == node.id and home.move.phase == VolumeMove.PHASE_ARRIVED
        if lineages.reported(node, name) is not None or has_arrived:
            names.append(name)
            if home.HasField("lineage") and home.node_id == node.id and not volume.is_cache:
                task.expected_volumes[name].CopyFrom(lineages.expected(home))
    task.existing_volumes[:] = names


def _binds_elsewhere(home: VolumeHome, service: Service, node: Node, tables: ReadTables) -> bool:
    """Whether the home belongs to other services, and this service has always had its data on another node."""
    if home.node_id == node.id or service.spec.annotations.name in home.writers:
        return False
    return last_run(home.name, service, tables) is not None


def settle(tx: Transaction, name: str, writer: str, node: Node, salt: str) -> None:
    """Record that the service `writer` has its data on `node`. Other writers keep their current homes."""
    own = own_home(name, writer, tx)
    if own is not None and own.node_id == node.id:
        return
    existing = next((home for home in tx.volume_homes.by("name", name) if home.node_id == node.id), None)
    if own is not None:
        others = [other for other in own.writers if other != writer and tx.services.by_name(other) is not None]
        if others:
            left = copy.deepcopy(own)
            left.writers[:] = others
            tx.update(left)
        elif existing is not None:
            tx.remove(own)
        else:
            existing = own
    write(tx, existing or _new_home(name, tx, salt), node, [writer])


def _new_home(name: str, tables: ReadTables, salt: str) -> VolumeHome:
    """Return a new home. A name's first home has a deterministic id, so one of two concurrent creations fails."""
    homes = tables.volume_homes.by("name", name)
    id = hashlib.sha256(f"{name} {salt if homes else ''}".encode()).hexdigest()[:25]
    return VolumeHome(id=id, name=name, epoch=max((home.epoch for home in homes), default=0))


def first_home(name: str, node: Node, tables: ReadTables) -> VolumeHome:
    """Return a new, not yet stored home for a volume that no task has claimed."""
    home = _new_home(name, tables, "")
    place(home, node)
    lineages.take(home, tables)
    return home


def lost_home(name: str, writer: str, state: VolumeCopy, tables: ReadTables) -> VolumeHome:
    """Return an unstored home with a placeholder node, so that the untracked copy `state` can be promoted."""
    home = _new_home(name, tables, "")
    home.node_id, home.hostname, home.epoch = "lost", "a lost node", state.epoch
    home.writers.append(writer)
    home.copies.append(state)
    return home


def write(tx: Transaction, home: VolumeHome, node: Node, writers: Iterable[str] = ()) -> None:
    """Store `home` on `node`, and add `writers`. The node's volume of that name becomes the authoritative data."""
    changed = copy.deepcopy(home)
    if home.HasField("lineage") and (home.node_id != node.id or is_missing(home, tx)):
        lineages.start_anew(changed)
    place(changed, node)
    lineages.follow(changed, node)
    changed.writers.extend(writer for writer in writers if writer not in home.writers)
    if tx.volume_homes.get(home.id) is None:
        tx.create(changed)
    elif changed != home:
        tx.update(changed)
    else:
        tx.require(home)


def place(home: VolumeHome, node: Node) -> None:
    """Set the home's node in place.

    The new epoch exceeds that of the node's volume, which another swarm may have set.
    """
    if home.node_id != node.id:
        volume = lineages.reported(node, home.name)
        home.epoch = max(home.epoch, volume.epoch if volume is not None else 0) + 1
    home.node_id, home.hostname = node.id, node_name(node)
