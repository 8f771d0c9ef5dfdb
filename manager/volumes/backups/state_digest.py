"""Hashes the state that a recovery needs. The swarm is backed up when the hash differs from that of its last backup.

It leaves out what changes by itself, such as tasks, heartbeats and sync cycles, so an idle swarm writes nothing.
"""

import hashlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from google.protobuf.message import Message

from flota.manager.clocks.time_slicing import go_through
from flota.manager.store import Store
from flota.specs.services.service_tasks import is_job, is_scheduled
from flota.specs.task_states import is_terminal
from flota.specs.volumes.volume_labels import ANONYMOUS
from flota.v1.backups_pb2 import BackupStatus
from flota.v1.objects_pb2 import Cluster, Node, Service, VolumeHome

# The fields of an object that the digest covers. An object with an empty tuple is left out.
type _Parts = tuple[object, ...]


class StateDigest:
    """Computes the digest of a store. Only objects that have changed since the last call are hashed again."""

    def __init__(self, store: Store) -> None:
        self._store = store
        # By kind, id and version.
        self._hashes: dict[tuple[type, str, int], bytes] = {}

    async def current(self) -> str:
        """Return the digest. A backup that begins afterwards has at least this state."""
        hashes: dict[tuple[type, str, int], bytes] = {}
        running_jobs: list[bytes] = []

        def steps() -> Iterator[None]:
            for table, parts_of in _sources(self._store):
                for one in list(table):
                    key = type(one), one.id, one.meta.version.index
                    hashes[key] = self._hashes.get(key) or _hash(one.id, parts_of(one))
                    if isinstance(one, Service) and self._is_running_job(one):
                        running_jobs.append(one.id.encode())
                    yield

        await go_through(steps())
        self._hashes = hashes
        return hashlib.sha256(b"".join(sorted([*hashes.values(), *running_jobs]))).hexdigest()

    def _is_running_job(self, service: Service) -> bool:
        """Whether the service is a job that has unfinished tasks and no schedule.

        A job's completion changes the digest, so that a recovery does not repeat the job.
        """
        if not is_job(service) or is_scheduled(service):
            return False
        return not all(map(is_terminal, self._store.tasks.by("service", service.id)))


def _sources(store: Store) -> list[tuple[Iterable[Any], Callable[[Any], _Parts]]]:
    whole = (store.secrets, store.configs, store.networks, store.stacks, store.stack_revisions, store.backup_targets)
    return [
        *((table, lambda one: (one.meta.version,)) for table in whole),
        (store.clusters, _of_cluster),
        (store.nodes, _of_node),
        (store.services, _of_service),
        (store.stack_runs, lambda one: (one.finished,)),
        (store.followed_stacks, lambda one: (one.spec,)),
        (store.notifiers, lambda one: (one.secret_id, *one.topics)),
        (store.volume_homes, _of_home),
        (store.backup_statuses, _of_backups),
    ]


def _hash(id: str, parts: _Parts) -> bytes:
    plain = [one.SerializeToString(deterministic=True) if isinstance(one, Message) else one for one in parts]
    return hashlib.sha256(repr([id, *plain]).encode()).digest() if parts else b""


def _of_cluster(cluster: Cluster) -> _Parts:
    users = (cluster.users[name] for name in sorted(cluster.users))
    return cluster.spec, cluster.root_ca, cluster.unlock_key, *cluster.address_pools, *users


def _of_node(node: Node) -> _Parts:
    named = sorted(one.name for one in node.description.volumes if ANONYMOUS not in one.labels)
    return node.spec, node.description.hostname, *named


def _of_service(service: Service) -> _Parts:
    return service.spec, service.update_status.state, service.gate.stage, service.HasField("recovery_hold")


def _of_home(home: VolumeHome) -> _Parts:
    return home.node_id, home.epoch, home.lineage.created_at, home.restore, *sorted(one.node_id for one in home.copies)


def _of_backups(status: BackupStatus) -> _Parts:
    """Return the fields that identify the backed-up data, and show whether it is known to be bad.

    Further backups of the same data do not change the digest, because a recovery discovers them.
    """
    if not status.volume or not status.HasField("last"):
        return ()
    return status.last.origin, status.unsaved_restore, *(one.backup_id for one in status.test_results if one.error)
