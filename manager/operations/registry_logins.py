"""The registry login stored with a service (--with-registry-auth). It is only ever sent to its own registry."""

from flota.specs.rules.images import same_registry
from flota.v1.specs_pb2 import ServiceSpec


def login_for(spec: ServiceSpec, before: ServiceSpec | None) -> str:
    """Return the registry login in `spec`, or else the stored login if the image's registry is unchanged.

    Logins are never returned to clients, so a client that reads, edits and writes a spec cannot resend the stored
    login.
    """
    container = spec.task.container
    if container.registry_auth or before is None:
        return container.registry_auth
    stored = before.task.container
    return stored.registry_auth if same_registry(container.image, stored.image) else ""
