"""Names the services whose writes to an image's VOLUME begin to outlast their tasks, for `flota upgrade --check`."""

from flota.specs.services.replicas import has_one_replica
from flota.specs.services.service_tasks import is_job
from flota.specs.task_states import is_replica, is_wanted
from flota.specs.volumes.image_volumes import ending_volumes, is_disposable
from flota.terminal.output.screen import echo
from flota.v1.control_pb2 import ListServicesRequest, ListTasksRequest
lazy from flota.terminal.session import Session


async def warn_of_kept_writes(session: Session) -> None:
    """Release 0.11.0 resets a VOLUME that has files in the image. Its nodes do not report writes there."""
    services = (await session.control.ListServices(ListServicesRequest())).services
    single = {one.id: one.spec for one in services if has_one_replica(one.spec) and not is_job(one)}
    tasks = (await session.control.ListTasks(ListTasksRequest())).tasks if single else ()
    found = {
        (spec.annotations.name, path)
        for task in tasks
        if is_replica(task) and is_wanted(task) and (spec := single.get(task.service_id)) is not None
        for path in ending_volumes(task.status.container)
        if not is_disposable(path, spec.task.container.mounts)
    }
    for name, path in sorted(found):
        echo(
            f"flota: warning: service {name} will keep what it writes to its image's VOLUME {path}, and then waits for "
            f"its node and gets no second replica; if those files are disposable, add `volumes: [{path}]`",
            err=True,
        )
