"""Dashboard webhooks, stored as configs.

A webhook acts with its creator's rights. It is removed when its creator or its service is removed.
"""

from flota.manager.access.permissions import check_stack, stack_of
from flota.manager.store import Transaction
from flota.rpc.auth.callers import Caller
from flota.rpc.errors import NotFound
from flota.specs.access.ownership import HOOK, HOOK_SERIAL, HOOK_SERVICE, HOOK_USER
from flota.specs.stacks.stack_records import RECORD
from flota.v1.types_pb2 import Annotations


def is_webhook(annotations: Annotations) -> bool:
    return annotations.labels.get(RECORD) == HOOK


def check_webhook(tx: Transaction, caller: Caller, annotations: Annotations) -> None:
    """Raise PermissionDenied unless the caller may change the stack of the webhook's service."""
    service = tx.services.get(annotations.labels.get(HOOK_SERVICE, ""))
    if service is None:
        check_stack(caller, "", f"the webhook {annotations.name}")
    else:
        check_stack(caller, stack_of(service.spec.annotations), f"the service {service.spec.annotations.name}")


def admit_webhook(tx: Transaction, caller: Caller, annotations: Annotations) -> None:
    """Make the caller the owner, whatever the labels say. Raises PermissionDenied, NotFound (the service)."""
    labels = annotations.labels
    service = tx.services.get(labels.get(HOOK_SERVICE, ""))
    if service is None:
        raise NotFound(f"service {labels.get(HOOK_SERVICE, '')} of the webhook not found")
    check_webhook(tx, caller, annotations)
    tx.require(service)
    if caller.user:
        labels[HOOK_USER], labels[HOOK_SERIAL] = caller.user, caller.serial


def remove_webhooks(tx: Transaction, label: str, value: str) -> None:
    """Remove the webhooks of a service (HOOK_SERVICE) or of a user (HOOK_USER)."""
    for config in list(tx.configs):
        if is_webhook(config.spec.annotations) and config.spec.annotations.labels.get(label) == value:
            tx.remove(config)
