"""Owners of deferred work. A control loop writes with the rights that the owner has at the time of the write."""

from dataclasses import replace

from flota.manager.store import Transaction
from flota.rpc.auth.callers import Caller
from flota.rpc.errors import PermissionDenied
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.users_pb2 import Owner


def owner_of(caller: Caller) -> Owner:
    """Return the owner to store with work that runs later on behalf of `caller`."""
    return Owner(user=caller.user, serial=caller.serial)


def caller_of(owner: Owner, address: str = "") -> Caller:
    """Return `owner` as a caller for `Operations.begin`. The caller has no role until `current_rights` adds it."""
    if not owner.user:
        return Caller(Kind.CALLER_LOCAL, address=address)
    return Caller(Kind.CALLER_USER, address=address, user=owner.user, serial=owner.serial)


def current_rights(tx: Transaction, caller: Caller) -> Caller:
    """`caller` with the role and stacks that `tx` sees. Raises PermissionDenied for a removed user."""
    if caller.kind != Kind.CALLER_USER:
        return caller
    cluster = tx.cluster
    user = cluster.users.get(caller.user) if cluster is not None else None
    if cluster is None or user is None or user.serial != caller.serial:
        raise PermissionDenied(f"user {caller.user} was removed, or has another certificate now")
    # If the user's removal is committed first, this transaction is retried.
    tx.require(cluster)
    return replace(caller, user_role=user.role, stacks=frozenset(user.stacks))
