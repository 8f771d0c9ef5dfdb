"""Prepares a task until its program can be started: image, secrets, networks, container."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from flota.overlay import OverlayError, Sandbox
from flota.specs.containers.container_settings import command_line
from flota.specs.images.image_ownership import why_refused
from flota.specs.rules.images import same_registry
from flota.specs.volumes.kept_paths import KeptPaths, note_prepared
from flota.specs.volumes.swaps import node_volume_names
from flota.v1.objects_pb2 import Task
from flota.v1.process_pb2 import PreparedTask
from flota.v1.specs_pb2 import Hook
from flota.v1.types_pb2 import Mount
from flota.worker.images.config import ImageConfig
from flota.worker.logs.shipping.log_config import Order, order_of
from flota.worker.runtime.container import BadContainer, Container, ImageVolumes, Log, PlacedFile
from flota.worker.tasks.dependencies import Image, TaskDependencies
from flota.worker.tasks.hooks import STEP_LOG_SIZE, STEP_SUFFIX, step_task
from flota.worker.tasks.log_driver import log_of
from flota.worker.tasks.readiness.health import checks_early, merged
from flota.worker.tasks.readiness.listening import has_service_name_as_hostname
from flota.worker.tasks.template import expanded, files_of, with_secrets
from flota.worker.volumes.hidden_mounts import hidden_volumes, unmounted_volumes


async def prepare(task: Task, parts: TaskDependencies, volume_data: Mapping[int, Path] | None = None) -> PreparedTask:
    """Like `prepare_with_steps`, for a container without `pre_start` steps."""
    return (await prepare_with_steps(task, parts, (), volume_data))[0]


async def prepare_with_steps(
    task: Task,
    parts: TaskDependencies,
    steps: Sequence[Hook],
    volume_data: Mapping[int, Path] | None = None,
    *,
    restarts_in_place: bool = False,
    kept: KeptPaths | None = None,
) -> tuple[PreparedTask, list[Container]]:
    """Create the task's container (for `volume_data`, see Container). After a failure the caller must clean up.

    `kept` are the places that an earlier container of the task has had.

    For `steps`, the images are fetched and the containers are configured but not created. Raises ContainerError,
    OverlayError, FlotaError. Some errors are permanent, such as BadContainer, BadAddress and ImageNotFound.
    """
    parts.containers.warm_up()
    may_have_run = parts.is_standalone or restarts_in_place
    wanted = expanded(task, parts.node)
    container = wanted.spec.container

    async def credentials() -> str:
        # Credentials in the spec may have expired.
        return await parts.credentials(task.id) or container.registry_auth

    async def no_credentials() -> str:
        return ""

    warnings = []

    async def provide(reference: str) -> Image:
        login = credentials if same_registry(reference, container.image) else no_credentials
        # A restarted container keeps its image.
        if not may_have_run and "@" not in reference:
            warnings.append(await parts.images.refresh(reference, login))
        image = await parts.images.provide(reference, login, task.service_id)
        stacks = task.image_limits[reference].split(",") if reference in task.image_limits else ()
        if stacks and (reason := why_refused(reference, image.id, image.config.labels, image.references, stacks)):
            raise BadContainer(reason)
        return image

    image = await provide(container.image)
    parts.images.hold(task.id, image.id)
    mounted = {one.source: await provide(one.source) for one in container.mounts if one.type == Mount.TYPE_IMAGE}
    of_steps = {step.image: await provide(step.image) for step in steps if step.image}
    prepared = decide(task, image.id, image.config)
    prepared.image_warning = "; ".join(filter(None, warnings))
    prepared.unmounted_volumes.extend(unmounted_volumes(container.mounts, image.config.volumes))
    prepared.node_volume_names.update(node_volume_names(task, wanted))
    if task.HasField("one_off") and not container.command and not container.no_entrypoint:
        prepared.image_entrypoint.extend(image.config.entrypoint)
    prepared.mounted_image_ids.extend(one.id for one in (*mounted.values(), *of_steps.values()))
    parts.images.hold(task.id, image.id, *prepared.mounted_image_ids)
    confidential, files = await _with_files(task, wanted, parts)
    log = log_of(task.log_driver)
    order = _order(wanted, image.id, image.config, parts.node.hostname)
    if task.one_off.target_id:
        # The runtime puts a debug task into the network namespace of its target.
        sandbox = Sandbox(None, "", ())
    else:
        async with parts.attachments.slot():
            sandbox = await parts.networks.attach(wanted)
        if parts.listeners is not None and not may_have_run and has_service_name_as_hostname(task):
            # Connections that wait for the service must not be refused. `PortMonitor.starting` repeats a failed call.
            with suppress(OverlayError, OSError):
                await parts.listeners.hold_closed_ports(task, True)
    prepared.ports.extend(sandbox.ports)
    main = Container(
        confidential,
        image.config,
        image.layers,
        sandbox,
        container.hostname,
        files,
        log,
        order,
        may_have_run,
        {name: one.layers for name, one in mounted.items()},
        # Keep the input open, so that a disconnected client can reattach to the terminal.
        parts.keeps_input or (task.one_off.attached and container.tty),
        parts.options,
        volume_data or {},
        image_id=image.id,
        image_volumes=ImageVolumes(dict(kept or {})),
    )
    described = [
        await parts.payloads.expanding(task, partial(_step, task, step, of_steps.get(step.image, image), main, parts))
        for step in steps
    ]
    if task.HasField("one_off") and parts.free_spare_space is not None:
        await parts.free_spare_space()
    has_new_volume = await parts.containers.create(main)
    note_prepared(prepared, main.image_volumes.kept)
    apart = (path for path in image.config.volumes if path not in main.image_volumes.merged)
    prepared.hidden_volumes.extend(hidden_volumes(container.mounts, apart))
    prepared.checks_early = not may_have_run and checks_early(task, prepared.healthcheck, has_new_volume=has_new_volume)
    return prepared, described


def _step(task: Task, step: Hook, image: Image, main: Container, parts: TaskDependencies) -> Container:
    assigned = step_task(task, step)
    own = with_secrets(assigned, expanded(assigned, parts.node), parts.node, parts.payloads)
    own.id = task.id + STEP_SUFFIX
    return Container(
        own,
        replace(image.config, volumes=main.image.volumes),
        image.layers,
        main.sandbox,
        main.hostname,
        main.files,
        Log(size=STEP_LOG_SIZE),
        mounted=main.mounted,
        volumes_from=task.id,
        image_volumes=main.image_volumes,
    )


async def renew_files(task: Task, parts: TaskDependencies) -> bool:
    """Update the configs in the task's running container; whether any content changed.

    Raises ContainerError, OSError.
    """
    _, files = await _with_files(task, expanded(task, parts.node), parts)
    return await parts.containers.renew_files(task.id, files)


def decide(task: Task, image_id: str, image: ImageConfig) -> PreparedTask:
    """The settings that depend on both task and image."""
    container = task.spec.container
    spec = container.healthcheck if container.HasField("healthcheck") else None
    healthcheck = merged(spec, image.healthcheck)
    return PreparedTask(
        image_id=image_id, stop_signal=container.stop_signal or image.stop_signal, healthcheck=healthcheck
    )


async def _with_files(assigned: Task, wanted: Task, parts: TaskDependencies) -> tuple[Task, tuple[PlacedFile, ...]]:
    """Return the expanded task `wanted` with the secrets in its variables, and its secrets and configs as files."""

    def fill() -> tuple[Task, tuple[PlacedFile, ...]]:
        confidential = with_secrets(assigned, wanted, parts.node, parts.payloads)
        return confidential, files_of(confidential, parts.node, parts.payloads)

    return await parts.payloads.expanding(assigned, fill)


def _order(task: Task, image_id: str, image: ImageConfig, host: str) -> Order | None:
    """The collector that the container's log is also sent to. Raises BadContainer."""
    command = command_line(task.spec.container, image.entrypoint, image.cmd)
    try:
        return order_of(task, image_id, image.env, image.labels, " ".join(command), host)
    except ValueError as error:
        raise BadContainer(str(error)) from None
