"""The registry login stored with a service (--with-registry-auth). It is only ever sent to its own registry."""

from flota.specs.rules.images import same_registry
from flota.v1.specs_pb2 import ServiceSpec


def login_for(spec: ServiceSpec, before: ServiceSpec | None) -> str:
    """Return the registry login in `spec`, or else the stored login if the image's registry is unchanged.

    Logins are never returned to clients, so a client that reads, edits and writes a spec cannot resend the stored
    login.
    """
    container = spec.task.container
    return container.registry_auth or stored_login(container.image, before)


def stored_login(image: str, stored: ServiceSpec | None) -> str:
    """Return the service's login if it is for the registry of `image`."""
    if stored is None or not same_registry(image, stored.task.container.image):
        return ""
    return stored.task.container.registry_auth
