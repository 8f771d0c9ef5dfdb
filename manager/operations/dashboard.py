"""A change of the dashboard's settings, inside the transaction that changes the cluster's spec."""

from flota.manager.access.sessions import end_sessions
from flota.manager.store import Transaction
from flota.rpc.errors import AlreadyExists
from flota.specs.dashboard import LEVEL, host_of
from flota.v1.objects_pb2 import Cluster


def admit_dashboard(tx: Transaction, changed: Cluster, stored: Cluster) -> None:
    """Keep the secret that clients never see, and end the sessions that the change outdates.

    Raises FailedPrecondition (the feature level), AlreadyExists (a service has the host).
    """
    new, old = changed.spec.dashboard, stored.spec.dashboard
    if new.route or new.sign_on.issuer:
        tx.check_level("a route or single sign-on of the dashboard", LEVEL)
    is_same_client = (new.sign_on.issuer, new.sign_on.client_id) == (old.sign_on.issuer, old.sign_on.client_id)
    if is_same_client and new.sign_on.issuer and not new.sign_on.client_secret:
        new.sign_on.client_secret = old.sign_on.client_secret
    if host_of(changed) != host_of(stored):
        changed.ClearField("sessions")
        for service in tx.services if host_of(changed) else ():
            if any(route.host == new.route for route in service.spec.routes):
                raise AlreadyExists(f"host {new.route} leads to service {service.spec.annotations.name} already")
    elif not is_same_client or (new.sign_on.groups, new.sign_on.claim) != (old.sign_on.groups, old.sign_on.claim):
        end_sessions(changed, (user.name for user in changed.users.values() if user.subject))
