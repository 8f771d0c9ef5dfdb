"""Findings about services that have no running task for a part of a change."""

from collections.abc import Iterator

from flota.manager.homes.placement.image_volumes import holder_of, paths_at_risk
from flota.manager.store import ReadTables
from flota.specs.defaults import mode_of
from flota.specs.findings import Finding, Severity
from flota.specs.networks.port_ranges import first_ports
from flota.specs.rollout import updates
from flota.specs.services.replicas import replicas_of
from flota.specs.services.service_tasks import is_another, is_job
from flota.specs.task_states import is_replica
from flota.specs.volumes.claims import claims_of
from flota.specs.volumes.writers import starts_first
from flota.v1.objects_pb2 import Service
from flota.v1.types_pb2 import PortConfig, TaskState


def of_update(tables: ReadTables, before: Service, after: Service) -> Iterator[Finding]:
    """Yield a finding if the update stops all replicas before it starts one."""
    old, new = before.spec, after.spec
    config = new.rollback if updates.is_rolling_back(after) else new.update
    if not _has_clients(after) or (starts_first(new, config) and not after.implicit_volumes):
        return
    if old.endpoint == new.endpoint and not is_another(old.task, new.task):
        return
    tasks = filter(is_replica, tables.tasks.by("service", before.id))
    running = [task for task in tasks if task.status.state == TaskState.TASK_STATE_RUNNING]
    # A rollback keeps the tasks that the update has not reached.
    if not running or any(task.spec_version == after.spec_version for task in running):
        return
    replicas = replicas_of(after)
    if replicas == 1:
        yield _only_task(tables, after)
    elif replicas and not 0 < config.parallelism < replicas:
        section = "rollback_config" if config is new.rollback else "update_config"
        text = f"all {replicas} tasks stop before their replacements start"
        yield Finding(text, remedy=f"set `{section}: {{parallelism: 1}}`", key=f"deploy.{section}")


def of_move(tables: ReadTables, service: Service) -> Iterator[Finding]:
    """Yield a finding if the service is down while its task moves to another node."""
    if _has_clients(service) and replicas_of(service) == 1 and not starts_first(service.spec, service.spec.update):
        yield _only_task(tables, service)


def _has_clients(service: Service) -> bool:
    """Whether somebody is likely to notice a pause: the service is published, or it keeps data."""
    spec = service.spec
    if mode_of(spec) != "replicated" or is_job(service) or spec.stopped:
        return False
    return bool(spec.routes or spec.endpoint.ports or claims_of(spec).written)


def _only_task(tables: ReadTables, service: Service) -> Finding:
    spec = service.spec
    has_data = claims_of(spec).written.sources or paths_at_risk(holder_of(service, tables), spec.task)
    has_host_port = any(port.publish_mode == PortConfig.PUBLISH_MODE_HOST for port in first_ports(spec.endpoint))
    remedy = "" if has_host_port or has_data else "to avoid that, set the update order start-first"
    return Finding(
        "it is down while its only task is replaced", Severity.NOTE, remedy=remedy, key="deploy.update_config"
    )
