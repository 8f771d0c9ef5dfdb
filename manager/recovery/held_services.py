"""Decides which services a recovery may start, and starts them. Pure."""

import copy
from collections.abc import Collection
from functools import partial

from flota.manager.clocks.clock import timestamp
from flota.manager.recovery.interrupted_runs import inherit_runs
from flota.manager.store import ReadTables, Transaction
from flota.specs.networks.network_options import is_in_lan
from flota.specs.recovery import DRILL_HOLD
from flota.specs.services.image_names import local_references
from flota.specs.services.replicas import replicas_of
from flota.specs.services.service_tasks import is_idle, is_job, is_scheduled
from flota.specs.stacks.reruns import awaited_volumes
from flota.specs.volumes.claims import Kind, claims_of, volume_kind
from flota.v1.objects_pb2 import Service
from flota.v1.recovery_pb2 import LostVolume, Recovery


def release(tx: Transaction, service_id: str, missing_images: Collection[str], now: float) -> None:
    """Let a recovered service start by clearing its `recovery_hold`, or record what it is still waiting for."""
    stored, cluster = tx.services.get(service_id), next(iter(tx.clusters))
    if stored is None or not stored.HasField("recovery_hold"):
        return
    tx.require(cluster)
    service = copy.deepcopy(stored)
    service.recovery_hold.reason = _awaited(service, cluster.recovery, missing_images, tx)
    if not service.recovery_hold.reason:
        service.ClearField("recovery_hold")
        if service.HasField("rerun"):
            service.rerun.since.CopyFrom(timestamp(now))
        inherit_runs(tx, service, cluster.recovery)
        slots = list(stored.recovery_hold.slots)[: 0 if is_idle(service) else replicas_of(service)]
        service.recovered_slots[:] = slots if slots != list(range(1, len(slots) + 1)) else ()
    if service != stored:
        tx.update(service)


def _awaited(service: Service, recovery: Recovery, missing_images: Collection[str], tables: ReadTables) -> str:
    volumes = [one for one in recovery.volumes if service.id in one.service_ids]
    if recovery.drill and (effect := _external_effect(service, volumes, tables)):
        return f"{DRILL_HOLD}: {effect}"
    tasks_of = partial(tables.tasks.by, "service")
    for volume in (*volumes, *awaited_volumes(service, tasks_of, list(tables.services), list(tables.stacks), recovery)):
        if not volume.done:
            return f"the recovery of volume {volume.volume.name}"
    for reference in local_references(service.spec, only_needed=True):
        if reference in missing_images:
            return f"the recovery of image {service.spec.task.container.image}"
    return ""


def _external_effect(service: Service, volumes: list[LostVolume], tables: ReadTables) -> str:
    """Return how running the service in a drill would affect the production swarm or its users, or ""."""
    mounts = claims_of(service).volumes.mounts
    if any(one.source == LostVolume.SOURCE_SHARE for one in volumes) or any(
        volume_kind(mount.volume_driver.options) is Kind.SHARE for mount in mounts
    ):
        return "it mounts a network share"
    networks = filter(None, (tables.networks.get(one.target) for one in service.spec.task.networks))
    if any(is_in_lan(network.spec) for network in networks):
        return "it takes addresses in the LAN"
    if is_scheduled(service):
        return "its schedule had a run in progress" if service.schedule_status.HasField("active") else ""
    return "it is a job" if is_job(service) else ""
