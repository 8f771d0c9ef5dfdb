"""Role checks for stacks and their objects. Callers come from `Operation.caller_in` or from the RPC interceptor."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace

from flota.manager.store import ReadTables, Transaction
from flota.rpc.auth.callers import Caller
from flota.rpc.auth.rights import role_word
from flota.rpc.errors import PermissionDenied
from flota.specs.access.ownership import BACKUP_SECRET, SHARED, STACK
from flota.specs.access.sharing import shared_with
from flota.specs.messages.error_reasons import Reason
from flota.specs.routing.reverse_proxy import PAGE, PURPOSE, USERS
from flota.specs.stacks.stack_names import allows, covers, includes, is_prefix, reach_of, stack_by_prefix
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.objects_pb2 import Secret
from flota.v1.types_pb2 import Annotations
from flota.v1.users_pb2 import UserRole


def is_admin(caller: Caller) -> bool:
    """Root on a manager, a manager itself, or a user with the role admin."""
    return caller.kind != Kind.CALLER_USER or caller.user_role >= UserRole.USER_ROLE_ADMIN


def is_operator(caller: Caller) -> bool:
    """An operator or above."""
    return is_admin(caller) or caller.user_role >= UserRole.USER_ROLE_OPERATOR


def needs_role(caller: Caller, what: str, role: str = "admin") -> PermissionDenied:
    message = f"user {caller.user} is {role_word(caller.user_role)}: {what} needs the role {role}"
    return PermissionDenied(message, reason=Reason.ROLE_NEEDED)


def not_own(caller: Caller, what: str, stack: str, advice: str = "") -> PermissionDenied:
    whose = f"of the stack {stack}" if stack else "of no stack"
    right = "give this stack only what belongs to" if caller.is_narrowed else "change only"
    message = f"user {caller.user} may {right} {listed(caller.stacks)}: {what} is {whose}{advice}"
    return PermissionDenied(message, reason=Reason.OTHER_STACK)


def stack_of(annotations: Annotations) -> str:
    return annotations.labels.get(STACK, "")


def may_change(caller: Caller, stack: str) -> bool:
    """Whether the caller may change objects of `stack`. An empty name means objects outside any stack."""
    return is_operator(caller) and allows(caller.stacks, stack)


def acting_for(caller: Caller, stack: str) -> Caller:
    """Return the caller with only the stacks whose objects `stack` may use, none of which is a prefix.

    A caller who may not change `stack` stays as it is, for `check_stack` to refuse.
    """
    if not covers(caller.stacks, stack) or (reach := reach_of(caller.stacks, stack)) == caller.stacks:
        return caller
    return replace(caller, stacks=reach, is_narrowed=True)


def check_stack(caller: Caller, stack: str, what: str = "") -> None:
    """Raise PermissionDenied unless the caller may change `stack`. `what` names the affected object for the error."""
    if not is_operator(caller):
        raise needs_role(caller, f"a change of {what or f'the stack {stack}'}", "operator")
    if not may_change(caller, stack):
        if what:
            raise not_own(caller, what, stack)
        message = f"user {caller.user} may change only {listed(caller.stacks)}, not the stack {stack}"
        raise PermissionDenied(message, reason=Reason.OTHER_STACK)


def is_shared_with(labels: Mapping[str, str], stacks: Collection[str]) -> bool:
    """Whether an admin has shared the object with a stack that `stacks` cover."""
    names = shared_with(labels)
    return "*" in names or any(includes(names, one) for one in stacks) or any(includes(stacks, one) for one in names)


def may_use(caller: Caller, annotations: Annotations) -> bool:
    """Whether the caller may attach the object to a service."""
    return may_change(caller, stack_of(annotations)) or is_shared_with(annotations.labels, caller.stacks)


def sharing_advice(caller: Caller) -> str:
    return f" (an admin can share it with the label {SHARED}={','.join(sorted(caller.stacks))})"


def is_for_managers(annotations: Annotations) -> bool:
    """Whether the managers or the reverse proxy use the object cluster-wide, as with certificates and credentials.

    User lists and error pages take effect only in the routes that name them.
    """
    return annotations.labels.get(PURPOSE, USERS) not in (USERS, PAGE) or BACKUP_SECRET in annotations.labels


def may_read_secret(caller: Caller, secret: Secret) -> bool:
    """Whether the caller could read the secret by mounting it.

    Other callers may neither see the secret's hash nor compare a value with the secret.
    """
    annotations = secret.spec.annotations
    if is_for_managers(annotations):
        return is_admin(caller) or (is_operator(caller) and is_shared_with(annotations.labels, caller.stacks))
    return is_operator(caller) and may_use(caller, annotations)


def known_stacks(tx: ReadTables) -> frozenset[str]:
    """Stacks that have a service, a network or an operator, and the prefixes of operators."""
    stacks = set(map(str, tx.services.keys_in("stack") | tx.networks.keys_in("stack")))
    stacks |= {stack for cluster in tx.clusters for user in cluster.users.values() for stack in user.stacks}
    return frozenset(stacks - {""})


def own_stack_for(caller: Caller, word: str, name: str) -> str:
    """Choose which of the caller's stacks owns a new, unlabelled object. Raises PermissionDenied if ambiguous."""
    first = min(caller.stacks)
    stack = first if len(caller.stacks) == 1 and not is_prefix(first) else stack_by_prefix(name, caller.stacks)
    if not stack:
        raise PermissionDenied(
            f"user {caller.user} has {listed(caller.stacks)}: begin the name of the {word} {name} with one of them, "
            f"as in {first.replace('*', '1')}_{name}"
        )
    return stack


def adopt(caller: Caller, word: str, annotations: Annotations, before: Annotations | None = None) -> None:
    """If the caller is limited to stacks, add a stack label to a new or changed object that has none."""
    if caller.stacks and not stack_of(annotations):
        annotations.labels[STACK] = stack_of(before) if before else own_stack_for(caller, word, annotations.name)


def check_labels_kept(caller: Caller, labels: Mapping[str, str], before: Mapping[str, str]) -> None:
    """Raise PermissionDenied if a non-admin adds a stack to the label that shares an object."""
    if not is_admin(caller) and not shared_with(labels) <= shared_with(before):
        raise needs_role(caller, f"the label {SHARED}")


def check_annotations_change(
    tx: Transaction, caller: Caller, word: str, annotations: Annotations, before: Annotations | None
) -> None:
    """Raise PermissionDenied unless the caller may give this name and these labels to a new or changed object."""
    what = f"the {word} {annotations.name}"
    check_stack(caller, stack_of(annotations), what)
    check_labels_kept(caller, annotations.labels, before.labels if before is not None else {})
    caller = acting_for(caller, stack_of(annotations))
    if caller.is_narrowed and before is not None:
        check_stack(caller, stack_of(before), what)
    if caller.stacks and before is None:
        # Names with another stack's prefix are reserved, or that stack's next deploy would hit a name conflict.
        owner = stack_by_prefix(annotations.name, known_stacks(tx) | caller.stacks)
        if owner and owner not in caller.stacks:
            raise not_own(caller, f"the name {annotations.name}", owner)


def listed(stacks: Iterable[str]) -> str:
    names = sorted(stacks)
    return f"the stack {names[0]}" if len(names) == 1 and not is_prefix(names[0]) else f"the stacks {', '.join(names)}"
