"""Refuses a service's spec that is valid by itself, but not in this cluster as it is."""

from flota.manager.store import Transaction
from flota.rpc.errors import AlreadyExists
from flota.specs.limits import ALL_OF_NODE
from flota.specs.words import word
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import PortConfig

_INGRESS = PortConfig.PUBLISH_MODE_INGRESS


def check_known_to_all(tx: Transaction, spec: ServiceSpec) -> None:
    """Raises FailedPrecondition while a manager does not know something that the spec says."""
    if any(port.host_address for port in spec.endpoint.ports):
        # A manager that ignores it would open the port on all addresses.
        tx.check_level("a port that is published on one address", 2)
    if any(port.interface for port in spec.endpoint.ports):
        tx.check_level("a port that is published on one interface", 3)
    if any(one.count == ALL_OF_NODE for one in spec.task.resources.reservations.generic):
        tx.check_level("all of a node's generic resources of a kind", 3)
    if spec.update.HasField("deadline") or spec.rollback.HasField("deadline"):
        tx.check_level("a deadline for updates", 4)
    if spec.muted:
        tx.check_level("--notify off", 4)
    if spec.HasField("schedule"):
        tx.check_level("a schedule", 4)
    if spec.release.command or spec.canary.steps or spec.autoscale.max_replicas:
        tx.check_level("a release command, a canary or autoscaling", 4)
    if spec.HasField("follow_image"):
        tx.check_level("--follow-image", 4)
    if spec.HasField("lost_after"):
        tx.check_level("--lost-after", 4)
    if any(mount.volume_on_loss for mount in spec.task.container.mounts):
        tx.check_level("on-loss of a mount", 4)
    if any(mount.volume_copies or mount.HasField("volume_lease") for mount in spec.task.container.mounts):
        tx.check_level("a mount with copies or a lease", 4)


def check_ports_free(tx: Transaction, service_id: str, spec: ServiceSpec) -> None:
    """A port of the mesh is one service's, in every mode; ports in host mode may be several services', on other nodes.

    Raises AlreadyExists.
    """
    asked = [port for port in spec.endpoint.ports if port.published_port]
    for ours in asked:
        for other in tx.services.by("port", (ours.protocol, ours.published_port)):
            if other.id != service_id:
                _check_beside(ours, other)


def _check_beside(ours: PortConfig, other: Service) -> None:
    for theirs in (*other.spec.endpoint.ports, *other.endpoint.ports):
        same = (ours.protocol, ours.published_port) == (theirs.protocol, theirs.published_port)
        if same and _INGRESS in (ours.publish_mode, theirs.publish_mode):
            protocol = word(PortConfig.Protocol, ours.protocol)
            mode = word(PortConfig.PublishMode, theirs.publish_mode)
            raise AlreadyExists(
                f"port {ours.published_port}/{protocol} is already in use by service "
                f"{other.spec.annotations.name}, in {mode} mode"
            )
