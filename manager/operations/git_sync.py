"""Begin, change and end the following of a repository, inside a transaction."""

import copy

from flota.manager.access.owners import owner_of
from flota.manager.access.permissions import check_stack, may_read_secret
from flota.manager.operations.operation import Operation
from flota.manager.store import Transaction
from flota.rpc.errors import NotFound, PermissionDenied
from flota.v1 import features
from flota.v1.following_pb2 import FollowedStack, FollowSpec


def secret_data(tx: Transaction, op: Operation, name: str) -> bytes:
    """Empty without a name. The caller chooses where it is sent, and so must be one who could read it anyway.

    Raises NotFound, PermissionDenied.
    """
    if not name:
        return b""
    secret = tx.secrets.by_name(name)
    if secret is None:
        raise NotFound(f"secret {name} not found")
    if not may_read_secret(op.caller_in(tx), secret):
        raise PermissionDenied(f"user {op.caller_in(tx).user} may not use the secret {name}")
    return secret.spec.data


def check_may_follow(tx: Transaction, op: Operation, name: str, spec: FollowSpec) -> None:
    """Raises FailedPrecondition, NotFound, PermissionDenied."""
    op.record("FollowStack", name)
    tx.check_feature(features.FOLLOWED_STACKS)
    check_stack(op.caller_in(tx), name)
    for secret in (spec.git_secret, spec.age_secret, spec.webhook_secret, spec.registry_secret):
        secret_data(tx, op, secret)


def follow(tx: Transaction, op: Operation, name: str, spec: FollowSpec) -> FollowedStack:
    """From now on the repository acts with the caller's rights. Raises like `check_may_follow`."""
    check_may_follow(tx, op, name, spec)
    stored = tx.followed_stacks.by_name(name)
    stack = copy.deepcopy(stored) if stored is not None else FollowedStack(id=op.new_id(), name=name)
    stack.spec.CopyFrom(spec)
    stack.owner.CopyFrom(owner_of(op.caller_in(tx)))
    _ask(stack)
    stack.status.outdated = True
    (tx.create if stored is None else tx.update)(stack)
    return stack


def sync(tx: Transaction, op: Operation, name: str) -> FollowedStack:
    """Have the leader look now, and try again what has failed. Raises NotFound, PermissionDenied."""
    stack = copy.deepcopy(_stored(tx, op, "SyncStack", name))
    _ask(stack)
    stack.status.outdated = True
    tx.update(stack)
    return stack


def unfollow(tx: Transaction, op: Operation, name: str) -> None:
    """Raises NotFound, PermissionDenied."""
    tx.remove(_stored(tx, op, "UnfollowStack", name))


def _ask(stack: FollowedStack) -> None:
    stack.status.asked += 1
    if stack.status.failed_commit:
        # The cause may be an image that was lost with its node.
        stack.status.ClearField("built")
    stack.status.ClearField("build_output")
    stack.status.failed_commit = stack.status.failure = stack.status.error = ""


def _stored(tx: Transaction, op: Operation, call: str, name: str) -> FollowedStack:
    op.record(call, name)
    check_stack(op.caller_in(tx), name)
    stack = tx.followed_stacks.by_name(name)
    if stack is None:
        raise NotFound(f"stack {name} follows no repository")
    return stack
