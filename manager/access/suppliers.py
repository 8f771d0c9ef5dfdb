"""Records which operator has supplied a secret or config, and the variables that an operator has replaced.

A followed stack deploys with its owner's rights. controllers/stacks/supplied_inputs.py uses these records to check its
deploys with the suppliers' rights too.
"""

import copy
from collections.abc import Iterator
from contextlib import contextmanager

from flota.manager.access.permissions import acting_for, is_admin, may_change
from flota.manager.store import Transaction
from flota.manager.store.references import INDEX, SECRET_NAME
from flota.manager.store.versions import secret_in_effect
from flota.rpc.auth.callers import Caller
from flota.specs.versions import File, full_name, name_of
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.following_pb2 import FollowedStack
from flota.v1.objects_pb2 import Secret
from flota.v1.users_pb2 import UserRole


def supplier_name(caller: Caller) -> str:
    """Return the value of `Secret.supplier` for an object that the caller stores."""
    return "" if is_admin(caller) else caller.user


def rights_of(tx: Transaction, user: str, stack: str) -> Caller:
    """Return a supplier's current rights, but at least those of the stack's operator.

    A password therefore stays usable after the user who rotated it has left.
    """
    stored = tx.cluster.users.get(user) if tx.cluster is not None else None
    if stored is not None:
        caller = Caller(Kind.CALLER_USER, user=user, user_role=stored.role, stacks=frozenset(stored.stacks))
        if may_change(caller, stack):
            return acting_for(caller, stack)
    return Caller(Kind.CALLER_USER, user=user, user_role=UserRole.USER_ROLE_OPERATOR, stacks=frozenset([stack]))


def is_accepted(stack: FollowedStack, obj: File) -> bool:
    """Whether `obj` is from an admin or from the stack's owner, or an earlier release has accepted it."""
    return obj.supplier in ("", stack.owner.user) or obj.meta.version.index <= stack.accepted_index


def variable_suppliers(tx: Transaction, stack: FollowedStack) -> set[str]:
    """Return the operators who have chosen the stack's variables since the owner accepted them."""
    secret = secret_in_effect(tx, stack.spec.variables_secret)
    suppliers = set(stack.replaced_variables.operators)
    if secret is not None and not is_accepted(stack, secret):
        suppliers.add(secret.supplier)
    return suppliers - {stack.owner.user}


@contextmanager
def noting_variables(tx: Transaction, caller: Caller, *forms: File) -> Iterator[None]:
    """Note in each followed stack whether the block's write of one secret replaces its variables.

    `forms` has the object before and after the write. A removal or a label can also bring another version into effect.
    """
    names = {name for obj in forms if isinstance(obj, Secret) for name in (full_name(obj), name_of(obj))}
    stacks = {stack.id: stack for name in names for stack in tx.followed_stacks.by(INDEX, (SECRET_NAME, name))}
    before = {id: secret_in_effect(tx, stack.spec.variables_secret) for id, stack in stacks.items()}
    yield
    for id, stack in stacks.items():
        old = before[id] or Secret()
        new = secret_in_effect(tx, stack.spec.variables_secret) or Secret()
        # A new version has no Raft index yet, by which it would count as the newest.
        is_replaced = old.id != new.id or (not forms[0].meta.created_index and stack.spec.variables_secret in names)
        if is_replaced and (changed := _with_replacement(stack, supplier_name(caller), old)) != stack:
            tx.update(changed)


def _with_replacement(stack: FollowedStack, operator: str, old: Secret) -> FollowedStack:
    changed = copy.deepcopy(stack)
    if operator in ("", stack.owner.user):
        changed.ClearField("replaced_variables")
        return changed
    replaced = changed.replaced_variables
    if not replaced.operators and is_accepted(stack, old):
        replaced.accepted = old.spec.data
    replaced.operators[:] = sorted({*replaced.operators, operator})
    return changed
