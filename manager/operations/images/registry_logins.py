"""The registry login stored with a service (--with-registry-auth). It is only ever sent to its own registry."""

from flota.manager.access.permissions import is_admin, may_change, stack_of
from flota.manager.access.privileged_settings import holds
from flota.manager.store import Transaction
from flota.rpc.auth.callers import Caller
from flota.specs.findings import Finding
from flota.specs.images.registry_logins import without_empty_login
from flota.specs.rules.images import same_registry
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec


def login_for(spec: ServiceSpec, before: ServiceSpec | None) -> str:
    """Return the registry login in `spec`, or else the stored login if the image's registry is unchanged.

    Logins are never returned to clients, so a client that reads, edits and writes a spec cannot resend the stored
    login.
    """
    container = spec.task.container
    return without_empty_login(container.registry_auth) or stored_login(container.image, before)


def stored_login(image: str, stored: ServiceSpec | None) -> str:
    """Return the service's login if it is for the registry of `image`."""
    if stored is None or not same_registry(image, stored.task.container.image):
        return ""
    return stored.task.container.registry_auth


def previous_login(tx: Transaction, caller: Caller, image: str, stored: Service) -> str:
    """Return the login of the spec that Docker's clients see as PreviousSpec, if it is for the registry of `image`.

    Only an admin gets the login of a spec with host access, as in `stack_login`. If an admin has moved the service to
    another stack, the login stays with those who may change the former one.
    """
    is_repeated = stored.HasField("repeated_spec_version") and stored.repeated_spec_version == stored.spec_version
    previous = stored.spec if is_repeated else stored.previous_spec
    if not previous.task.container.registry_auth or not may_change(caller, stack_of(previous.annotations)):
        return ""
    if not is_admin(caller) and any(holds(tx, caller, previous)):
        return ""
    return stored_login(image, previous)


def keep_admins_login(tx: Transaction, caller: Caller, spec: ServiceSpec, before: ServiceSpec) -> None:
    """Undo an operator's change of the login in a resolved spec with host access, instead of refusing the update.

    A pipeline sends its login with every service of a stack, also with those that it does not change.
    """
    container = spec.task.container
    login = stored_login(container.image, before)
    if container.registry_auth != login and not is_admin(caller) and any(holds(tx, caller, spec)):
        container.registry_auth = login


def ignored_login(asked: ServiceSpec, stored: ServiceSpec) -> list[Finding]:
    """Return a finding if `keep_admins_login` has dropped the login in `asked`. `stored` is the update's result."""
    if without_empty_login(asked.task.container.registry_auth) in ("", stored.task.container.registry_auth):
        return []
    return [Finding("it keeps its registry login: it has host access, so only an admin can give it another")]


def stack_login(tx: Transaction, caller: Caller, spec: ServiceSpec) -> str:
    """Return the stack's login for a new service: that of the last changed service with the same registry.

    Only an admin gets the login of a service with host access, because an operator cannot pull other images with it.
    """
    services = sorted(tx.services.by("stack", stack_of(spec.annotations)), key=lambda other: -other.spec_version.index)
    lenders = [other.spec for other in services if stored_login(spec.task.container.image, other.spec)]
    usable = [lender for lender in lenders if not any(holds(tx, caller, lender))]
    if is_admin(caller):
        usable += lenders
    return usable[0].task.container.registry_auth if usable else ""
