"""Delegations: the schedules, followed stacks, followed images and webhooks that run with a stored user's rights."""

import copy
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from flota.manager.access.owners import caller_of, current_rights
from flota.manager.access.permissions import check_stack, may_read_secret, stack_of
from flota.manager.access.service_rights import check_service_change
from flota.manager.access.webhooks import is_webhook
from flota.manager.store import Store, Transaction
from flota.manager.store.references import INDEX, USER
from flota.manager.store.versions import secret_in_effect
from flota.rpc.auth.callers import Caller
from flota.rpc.errors import FailedPrecondition, PermissionDenied
from flota.specs.access.delegations import FOLLOWED_IMAGE, FOLLOWED_STACK, SCHEDULE, WEBHOOK, described
from flota.specs.access.ownership import HOOK_SERIAL, HOOK_SERVICE, HOOK_USER
from flota.specs.services.service_tasks import is_scheduled
from flota.v1.following_pb2 import FollowedStack
from flota.v1.objects_pb2 import Config, Service
from flota.v1.users_pb2 import Owner


@dataclass(frozen=True)
class Delegation:
    kind: str
    owner: Owner
    # The object that the delegation changes.
    target: Service | FollowedStack

    @property
    def name(self) -> str:
        return self.target.spec.annotations.name if isinstance(self.target, Service) else self.target.name

    def __str__(self) -> str:
        return described(self.kind, self.name)


def of_service(service: Service) -> Iterator[Delegation]:
    if is_scheduled(service):
        yield Delegation(SCHEDULE, service.schedule_status.owner, service)
    if service.spec.HasField("follow_image"):
        yield Delegation(FOLLOWED_IMAGE, service.followed_image.owner, service)


def of_stacks(tables: Store | Transaction) -> Iterator[Delegation]:
    return (Delegation(FOLLOWED_STACK, stack.owner, stack) for stack in tables.followed_stacks)


def of_webhooks(tables: Store | Transaction, configs: Iterable[Config] | None = None) -> Iterator[Delegation]:
    for config in tables.configs if configs is None else configs:
        labels = config.spec.annotations.labels
        if is_webhook(config.spec.annotations) and (service := tables.services.get(labels.get(HOOK_SERVICE, ""))):
            owner = Owner(user=labels.get(HOOK_USER, ""), serial=labels.get(HOOK_SERIAL, ""))
            yield Delegation(WEBHOOK, owner, service)


def of_user(tx: Transaction, name: str) -> list[Delegation]:
    """The delegations of every user who has or had this name."""
    key = USER, name
    services = (delegation for service in tx.services.by(INDEX, key) for delegation in of_service(service))
    stacks = (Delegation(FOLLOWED_STACK, stack.owner, stack) for stack in tx.followed_stacks.by(INDEX, key))
    found = (*services, *stacks, *of_webhooks(tx, tx.configs.by(INDEX, key)))
    return sorted((one for one in found if name and one.owner.user == name), key=str)


def refusal(tx: Transaction, delegation: Delegation, owner: Owner) -> str:
    """Why the delegation cannot run with the rights of `owner`; empty if it can."""
    try:
        _check_rights(tx, delegation, current_rights(tx, caller_of(owner)))
    except PermissionDenied as error:
        return str(error)
    return ""


def _check_rights(tx: Transaction, delegation: Delegation, caller: Caller) -> None:
    target = delegation.target
    if isinstance(target, FollowedStack):
        check_stack(caller, target.name)
        for name in (target.spec.git_secret, target.spec.age_secret, target.spec.registry_secret):
            if (secret := secret_in_effect(tx, name)) is not None and not may_read_secret(caller, secret):
                raise PermissionDenied(f"user {caller.user} may not use the secret {name}")
        return
    check_stack(caller, stack_of(target.spec.annotations), f"the service {delegation.name}")
    if delegation.kind != SCHEDULE:
        # Only an admin may change the image of a service that has access to its node.
        updated = copy.deepcopy(target.spec)
        updated.task.container.image += "-updated"
        check_service_change(tx, caller, updated, target.spec)


def transfer(tx: Transaction, name: str, to: Owner) -> list[Delegation]:
    """Make `to` the owner of the delegations of user `name`. Raises FailedPrecondition if `to` lacks a right.

    Webhooks are not transferred: their former owner knows the URL, and would keep the access. `to` may be a new user
    with the name of a removed one.
    """
    delegations = [one for one in of_user(tx, name) if one.kind != WEBHOOK and one.owner != to]
    for delegation in delegations:
        if reason := refusal(tx, delegation, to):
            raise FailedPrecondition(f"the {delegation} cannot be transferred: {reason}")
        if isinstance(delegation.target, FollowedStack):
            stack = copy.deepcopy(delegation.target)
            stack.owner.CopyFrom(to)
            # The leader polls the repository at once, instead of waiting out the backoff of earlier refusals.
            stack.status.asked += 1
            tx.update(stack)
        elif (stored := tx.services.get(delegation.target.id)) is not None:
            service = copy.deepcopy(stored)
            (service.schedule_status if delegation.kind == SCHEDULE else service.followed_image).owner.CopyFrom(to)
            tx.update(service)
    return delegations
