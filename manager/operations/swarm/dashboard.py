"""A change of the dashboard's settings, inside the transaction that changes the cluster's spec."""

from flota.manager.access.sessions import follow_provider
from flota.manager.store import Transaction
from flota.rpc.errors import AlreadyExists, FailedPrecondition
from flota.specs.access.dashboard import host_of
from flota.v1.objects_pb2 import Cluster
from flota.v1.specs_pb2 import DashboardConfig
from flota.v1.types_pb2 import PortConfig


def admit_dashboard(tx: Transaction, changed: Cluster, stored: Cluster) -> None:
    """Preserve the stored client secret, and revoke the sessions and rights that the change invalidates.

    Raises FailedPrecondition (ingress network), AlreadyExists (a service uses the host or the port).
    """
    new, old = changed.spec.dashboard, stored.spec.dashboard
    is_same_client = (new.sign_on.issuer, new.sign_on.client_id) == (old.sign_on.issuer, old.sign_on.client_id)
    if is_same_client and new.sign_on.issuer and not new.sign_on.client_secret:
        new.sign_on.client_secret = old.sign_on.client_secret
    if host_of(changed) and (host_of(changed), new.port) != (host_of(stored), old.port):
        _check_free(tx, new)
    if host_of(changed) != host_of(stored):
        changed.ClearField("sessions")
    if new.sign_on != old.sign_on:
        follow_provider(changed, forget_groups=not is_same_client or new.sign_on.claim != old.sign_on.claim)


def _check_free(tx: Transaction, config: DashboardConfig) -> None:
    ingress = next(iter(tx.networks.by("ingress", True)), None)
    if ingress is None:
        raise FailedPrecondition(
            "the dashboard needs the ingress network: flota network create --ingress --driver overlay ingress"
        )
    tx.require(ingress)
    for service in tx.services:
        name = service.spec.annotations.name
        if any(route.host == config.route for route in service.spec.routes):
            raise AlreadyExists(f"host {config.route} leads to service {name} already")
        ports = (*service.spec.endpoint.ports, *service.endpoint.ports)
        if any((port.protocol, port.published_port) == (PortConfig.PROTOCOL_TCP, config.port) for port in ports):
            raise AlreadyExists(
                f"service {name} publishes port {config.port}, which reverse proxies need for the dashboard: choose "
                "another with flota swarm update --dashboard PORT"
            )
