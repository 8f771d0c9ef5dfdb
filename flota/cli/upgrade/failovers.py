"""Names the services that lose their automatic failover with the upgrade, and the step that keeps it."""

from collections.abc import Iterator, Sequence

from flota.cli.output.screen import echo
from flota.cli.session import Session
from flota.model import features
from flota.specs.volumes.writers import awaited_bind, awaited_volume
from flota.v1.control_pb2 import GetClusterRequest, ListServicesRequest
from flota.v1.objects_pb2 import Cluster, Service


async def warn_of_ended_failovers(session: Session) -> None:
    """Print a warning for each kind of service that will wait for its node. Raises AioRpcError."""
    cluster = (await session.control.GetCluster(GetClusterRequest())).cluster
    if features.supports(cluster, features.KEPT_DATA):
        return
    services = (await session.control.ListServices(ListServicesRequest())).services
    for warning in of_bind_mounts(services, cluster):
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
