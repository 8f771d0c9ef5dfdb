"""Labels that record who owns an object and who else may use it, and which labels are confidential."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from flota.v1.types_pb2 import Annotations

STACK = "com.docker.stack.namespace"
# Names of stacks, separated by commas, or `*` for all. Only admins set it.
SHARED = "flota.shared-with"
# Marks a secret that a deploy has created. Releases before 0.12.0 stored a hash of the content in it.
FINGERPRINT = "flota.stack.fingerprint"
# Marks a secret from `x-generate`. No deploy or plain `stack rm` removes it: data in a volume may depend on it.
GENERATED = "flota.stack.generated"
# A service's aliases from `container_name` that could become the name of another stack's service, joined by commas.
ADDED_NAMES = "flota.stack.added-names"
# Marks a service that a take-over has created in place of a running container. Its next change removes the label.
TAKEN_OVER = "flota.stack.taken-over"
# The label on the secrets of backup targets. Only admins may use such secrets.
BACKUP_SECRET = "flota.backups"

# A webhook is a config whose record label (flota.specs.stacks.stack_records) has this value.
HOOK = "hook"
HOOK_SERVICE = "flota.dashboard.service"
# The user whose rights a webhook has, and that user's certificate. The managers set both; root's webhooks have neither.
HOOK_USER, HOOK_SERIAL = "flota.dashboard.user", "flota.dashboard.serial"


def queue_owner(service: Annotations) -> str:
    """The name under which a service's work waits in shared queues: its stack, or its own name if it has none."""
    return service.labels.get(STACK) or service.name


def dns_names(annotations: Annotations) -> list[str]:
    """Return the DNS names that a service owns, such as shop_web and web.shop (overlay/desired/dns_records.py)."""
    name, stack = annotations.name.lower(), annotations.labels.get(STACK, "").lower()
    return [name, f"{name.removeprefix(f'{stack}_')}.{stack}"] if stack else [name]
