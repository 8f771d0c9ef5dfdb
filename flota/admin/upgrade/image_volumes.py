"""Names the services whose writes to a VOLUME or to shipped files will tie them, for `flota upgrade --check`."""

from flota.specs.services.replicas import has_one_replica
from flota.specs.services.service_tasks import is_job
from flota.specs.task_states import is_replica, is_wanted
from flota.specs.volumes.image_volumes import ending_volumes, is_disposable
from flota.specs.volumes.implicit import are_caches
from flota.specs.volumes.shipped_files import disposable_writes, keeps_shipped_files
from flota.terminal.output.screen import echo
from flota.v1.control_pb2 import ListServicesRequest, ListTasksRequest
lazy from flota.terminal.session import Session


async def warn_of_kept_writes(session: Session) -> None:
    """Release 0.11.0 resets shipped files, and a VOLUME with files of the image. Nodes report writes to the former."""
    services = (await session.control.ListServices(ListServicesRequest())).services
    single = {one.id: one.spec for one in services if has_one_replica(one.spec) and not is_job(one)}
    tasks = (await session.control.ListTasks(ListTasksRequest())).tasks if single else ()
    replicas = [
        (spec, task.status.container)
        for task in tasks
        if is_replica(task) and is_wanted(task) and (spec := single.get(task.service_id)) is not None
    ]
    found = {
        (spec.annotations.name, path)
        for spec, status in replicas
        for path in ending_volumes(status)
        if not is_disposable(path, spec.task.container.mounts)
    }
    written = {
        (spec.annotations.name, path, disposable_writes(spec))
        for spec, status in replicas
        if keeps_shipped_files(spec) and not are_caches(spec)
        for path in status.written_paths
        if path not in status.kept_volumes
    }
    for name, path, remedy in sorted(written):
        echo(
            f"flota: warning: service {name} has written to its shipped files at {path}. It will keep those writes, "
            f"and then waits for its node and gets no second replica; if they are disposable, {remedy}",
            err=True,
        )
    for name, path in sorted(found):
        echo(
            f"flota: warning: service {name} will keep what it writes to its image's VOLUME {path}, and then waits for "
            f"its node and gets no second replica; if those files are disposable, add `volumes: [{path}]`",
            err=True,
        )
