"""The registry login stored with a service (--with-registry-auth). It is only ever sent to its own registry."""

from flota.specs.rules.images import same_registry
from flota.v1.specs_pb2 import ServiceSpec


def login_for(spec: ServiceSpec, before: ServiceSpec | None) -> str:
    """The login that `spec` brings, else the stored one while the image stays with the same registry.

    Logins are never shown, so a client that reads, changes and writes a spec cannot send the stored one again.
    """
    container = spec.task.container
    if container.registry_auth or before is None:
        return container.registry_auth
    stored = before.task.container
    return stored.registry_auth if same_registry(container.image, stored.image) else ""
