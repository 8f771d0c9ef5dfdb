"""Refuses a service spec that is valid by itself, but not in the cluster's current state."""

from flota.manager.store import Transaction
from flota.rpc.errors import AlreadyExists, InvalidArgument
from flota.specs import features
from flota.specs.messages.enum_names import word
from flota.specs.messages.error_reasons import Reason
from flota.specs.networks.network_options import BRIDGE, PREDEFINED, is_in_lan
from flota.specs.networks.port_ranges import PortRange, port_ranges
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import PortConfig

_INGRESS = PortConfig.PUBLISH_MODE_INGRESS


def check_known_to_all(tx: Transaction, spec: ServiceSpec) -> None:
    """Raises FailedPrecondition if the spec uses a feature that a manager would ignore."""
    for feature in features.used_by(spec):
        tx.check_feature(feature)


def check_enforceable(tx: Transaction, spec: ServiceSpec) -> None:
    """Raises InvalidArgument if nodes could not enforce `allow_from`, or a port's `allow`, on the spec's networks."""
    for target in (one.target for one in spec.task.networks):
        network = tx.networks.get(target) if spec.allow_from else None
        if spec.allow_from and (network is None or is_in_lan(network.spec)):
            name = network.spec.annotations.name if network is not None else target
            raise InvalidArgument.of("network", name, "allow_from is enforced only on overlay networks")
        if target in PREDEFINED and target != BRIDGE and any(port.allow for port in spec.endpoint.ports):
            raise InvalidArgument.of("network", target, "a port's allow is not enforced there")


def check_ports_free(tx: Transaction, service_id: str, spec: ServiceSpec) -> None:
    """Raise AlreadyExists if a published port conflicts with another service's.

    An ingress port excludes all other uses. Several services may share a host-mode port on different nodes.
    """
    for ours in port_ranges(spec.endpoint):
        others = {other.id: other for port in ours.node_ports() for other in tx.services.by("port", port)}
        for other in others.values():
            if other.id != service_id:
                _check_beside(ours, other)


def _check_beside(ours: PortRange, other: Service) -> None:
    for theirs in (*port_ranges(other.spec.endpoint), *port_ranges(other.endpoint)):
        number = max(ours.published.start, theirs.published.start)
        same = ours.first.protocol == theirs.first.protocol and number in ours.published and number in theirs.published
        if same and _INGRESS in (ours.first.publish_mode, theirs.first.publish_mode):
            protocol = word(PortConfig.Protocol, ours.first.protocol)
            mode = word(PortConfig.PublishMode, theirs.first.publish_mode)
            raise AlreadyExists(
                f"port {number}/{protocol} is already in use by service {other.spec.annotations.name}, in {mode} mode",
                reason=Reason.PORT_TAKEN,
            )
