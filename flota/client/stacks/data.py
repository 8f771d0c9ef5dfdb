"""Removes the volumes and generated secrets that a removed stack has left. The leader decides which they are."""

from collections.abc import Sequence

import grpc

from flota.client.session import failure_of
from flota.specs.messages.command_lines import shell_words
from flota.specs.task_states import is_wanted
from flota.specs.volumes import kept_paths
from flota.specs.volumes.implicit import service_of_implicit
from flota.specs.volumes.kept_names import original_of, service_of_saved
from flota.v1.control_pb2 import RemoveSecretRequest
from flota.v1.objects_pb2 import Service, Task
from flota.v1.types_pb2 import Mount
from flota.v1.volumes_pb2 import RemoveStackVolumesRequest, RemoveStackVolumesResponse
lazy from flota.client.session import Session
lazy from flota.client.stacks.reporting import Reporter


async def planned(session: Session, stack: str) -> RemoveStackVolumesResponse:
    """Return what `remove` would remove and keep once the stack's services are gone. Raises gRPC errors."""
    return await session.volumes.RemoveStackVolumes(RemoveStackVolumesRequest(name=stack, dry_run=True))


def may_leave_files(service: Service) -> bool:
    """Whether nodes may have put files of the service's tasks aside."""
    mounts = service.spec.task.container.mounts
    return bool(service.implicit_volumes) or any(mount.type == Mount.TYPE_IMAGE for mount in mounts)


async def name_left_files(session: Session, stack: str, tasks: Sequence[Task], reporter: Reporter) -> None:
    """Name the volumes with such files, which the removal's findings lack. `tasks` are from before the removal.

    The implicit volumes that those use have a finding. The unwritten ones are about to be deleted.
    """
    reports = [(task, kept) for task in tasks for kept in kept_paths.reported(task.status.container).values()]
    with_files = {kept.volume for _, kept in reports if kept_paths.is_held(kept) or kept.has_given_up_files}
    used = {kept.volume for task, kept in reports if is_wanted(task) and kept_paths.is_held(kept)}
    used |= {kept.volume for _, kept in reports} - with_files
    try:
        volumes = (await planned(session, stack)).volumes
    except grpc.aio.AioRpcError as error:
        reporter.warn(f"could not check which volumes stay: {error.details()}")
        return
    for one in volumes:
        is_former = service_of_implicit(original_of(one.name) or one.name) and one.name not in used
        if is_former or service_of_saved(one.name):
            removal = f"flota volume rm --node {shell_words(one.node, one.name)}"
            reporter.warn(f"files that tasks have written stay in volume {one.name}; to delete them: {removal}")


async def remove(session: Session, stack: str, reporter: Reporter) -> list[str]:
    """Remove the data, and return a line for each object that could not be removed. Raises gRPC errors."""
    answer = await session.volumes.RemoveStackVolumes(RemoveStackVolumesRequest(name=stack))
    for line in answer.kept:
        reporter.warn(line)
    failures = []
    for volume in answer.volumes:
        if volume.error:
            failures.append(f"volume {volume.name} on {volume.node}: {volume.error}")
        else:
            reporter.say(f"Removing volume {volume.name} on {volume.node}")
    if failures:
        # A new deploy would otherwise generate a password that the remaining data does not know.
        return failures + [f"secret {one.name}: it stays as long as the volumes do" for one in answer.secrets]
    for secret in answer.secrets:
        try:
            await session.control.RemoveSecret(RemoveSecretRequest(secret_id=secret.id))
            reporter.say(f"Removing secret {secret.name}")
        except grpc.aio.AioRpcError as error:
            if error.code() != grpc.StatusCode.NOT_FOUND:
                failures.append(f"secret {secret.name}: {failure_of(error, session.host)}")
    return failures
