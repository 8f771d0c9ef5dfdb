"""Names the services that lose their automatic failover with the upgrade, and the step that keeps it."""

from collections.abc import Iterable, Iterator, Sequence

from flota.cli.output.screen import echo
from flota.cli.session import Session
from flota.model import features
from flota.specs.services.replicas import has_one_replica
from flota.specs.services.service_tasks import is_job
from flota.specs.volumes.image_volumes import is_disposable, is_transient
from flota.specs.volumes.writers import awaited_bind, awaited_volume
from flota.v1.control_pb2 import GetClusterRequest, ListFilters, ListServicesRequest, ListTasksRequest
from flota.v1.objects_pb2 import Cluster, Service, Task
from flota.v1.types_pb2 import TaskState


async def warn_of_ended_failovers(session: Session) -> None:
    """Print a warning for each kind of service that will wait for its node. Raises AioRpcError."""
    cluster = (await session.control.GetCluster(GetClusterRequest())).cluster
    if features.supports(cluster, features.KEPT_DATA):
        return
    services = (await session.control.ListServices(ListServicesRequest())).services
    wanted = ListFilters(desired_states=[TaskState.TASK_STATE_RUNNING])
    tasks = (await session.control.ListTasks(ListTasksRequest(filters=wanted))).tasks
    for warning in (*of_bind_mounts(services, cluster), *of_image_volumes(services, tasks)):
        echo(f"flota: warning: {warning}", err=True)


def of_bind_mounts(services: Sequence[Service], cluster: Cluster) -> Iterator[str]:
    """Yield a warning that names the only writers of bind mounts. Earlier nodes cannot say which are on a share."""
    writers = [
        f"{service.spec.annotations.name} ({mount.source})"
        for service in services
        if (mount := awaited_bind(service.spec, cluster.spec)) and not awaited_volume(service.spec, cluster.spec)
    ]
    if writers:
        yield (
            f"from 0.11.0 on, these writers of bind mounts wait for an unreachable node: {', '.join(sorted(writers))}. "
            "To keep the failover of those on a network file system such as Ceph or Gluster, run: "
            "flota swarm update --lost-after 15s. Where a local directory is disposable, set the service's lost_after"
        )


def of_image_volumes(services: Sequence[Service], tasks: Iterable[Task]) -> Iterator[str]:
    """Yield a warning that names the single replicas with a VOLUME that no mount keeps, such as caches."""
    single = {one.id: one.spec for one in services if has_one_replica(one.spec) and not is_job(one)}
    found = {
        f"{spec.annotations.name} ({path})"
        for task in tasks
        if (spec := single.get(task.service_id)) is not None and not spec.lost_after.HasField("duration")
        for status in [task.status.container]
        for path in (*status.unmounted_volumes, *(one.image_path for one in status.hidden_volumes))
        if not is_transient(path) and not is_disposable(path, spec.task.container.mounts)
    }
    if found:
        yield (
            "from 0.11.0 on, these services wait for their node, and refuse a new image, once they have written to a "
            f"VOLUME that is empty in their image: {', '.join(sorted(found))}. To keep the failover of a cache, give "
            "it an unnamed volume there: `volumes: [PATH]`, or --mount-add target=PATH"
        )
