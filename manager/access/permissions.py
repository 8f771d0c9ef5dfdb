"""What a role may do with stacks and their objects. Callers come from `Operation.caller_in` or from the gate."""

from collections.abc import Iterable

from flota.rpc.auth.callers import Caller
from flota.rpc.auth.rights import role_word
from flota.rpc.errors import PermissionDenied
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.front_door import PURPOSE, USERS
from flota.v1.objects_pb2 import Secret
from flota.v1.ownership import SHARED, STACK
from flota.v1.types_pb2 import Annotations
from flota.v1.users_pb2 import UserRole


def is_admin(caller: Caller) -> bool:
    """Root on a manager, a manager itself, or a user with the role admin."""
    return caller.kind != Kind.CALLER_USER or caller.user_role >= UserRole.USER_ROLE_ADMIN


def is_operator(caller: Caller) -> bool:
    """An operator or above."""
    return is_admin(caller) or caller.user_role >= UserRole.USER_ROLE_OPERATOR


def needs_role(caller: Caller, what: str, role: str = "admin") -> PermissionDenied:
    return PermissionDenied(f"user {caller.user} is {role_word(caller.user_role)}: {what} needs the role {role}")


def not_own(caller: Caller, what: str, stack: str, advice: str = "") -> PermissionDenied:
    whose = f"of the stack {stack}" if stack else "of no stack"
    return PermissionDenied(f"user {caller.user} may change only {listed(caller.stacks)}: {what} is {whose}{advice}")


def stack_of(annotations: Annotations) -> str:
    return annotations.labels.get(STACK, "")


def may_change(caller: Caller, stack: str) -> bool:
    """Whether the caller may change objects of `stack`; empty stands for objects of no stack."""
    return is_operator(caller) and (not caller.stacks or stack in caller.stacks)


def check_stack(caller: Caller, stack: str, what: str = "") -> None:
    """Raises PermissionDenied unless the caller may change `stack`. `what` names the object of it that is meant."""
    if not is_operator(caller):
        raise needs_role(caller, f"a change of {what or f'the stack {stack}'}", "operator")
    if not may_change(caller, stack):
        if what:
            raise not_own(caller, what, stack)
        raise PermissionDenied(f"user {caller.user} may change only {listed(caller.stacks)}, not the stack {stack}")


def is_shared_with(annotations: Annotations, stacks: Iterable[str]) -> bool:
    """Whether an admin has shared the object with one of `stacks`."""
    names = {name.strip() for name in annotations.labels.get(SHARED, "").split(",")}
    return "*" in names or not names.isdisjoint(stacks)


def may_use(caller: Caller, annotations: Annotations) -> bool:
    """Whether the caller may give the object to a service."""
    return may_change(caller, stack_of(annotations)) or is_shared_with(annotations, caller.stacks)


def is_for_managers(annotations: Annotations) -> bool:
    """Whether the managers or the front door act on a secret for the whole cluster: certificates, DNS credentials."""
    return annotations.labels.get(PURPOSE, USERS) != USERS


def may_read_secret(caller: Caller, secret: Secret) -> bool:
    """Whether the caller could read the content by mounting it. Others get no hash of it and no comparison with it."""
    annotations = secret.spec.annotations
    if is_for_managers(annotations):
        return is_admin(caller) or (is_operator(caller) and is_shared_with(annotations, caller.stacks))
    return is_operator(caller) and may_use(caller, annotations)


def listed(stacks: Iterable[str]) -> str:
    names = sorted(stacks)
    return f"the stack {names[0]}" if len(names) == 1 else f"the stacks {', '.join(names)}"
