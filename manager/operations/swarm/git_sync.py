"""Starts, changes and stops git sync for a stack, inside a transaction."""

import copy
from collections.abc import MutableMapping, Sequence

from flota.manager.access.owners import caller_of, current_rights, owner_of
from flota.manager.access.permissions import (
    acting_for,
    check_stack,
    is_admin,
    may_read_secret,
    not_own,
    sharing_advice,
    stack_of,
)
from flota.manager.operations.operation import Operation
from flota.manager.store import Store, Transaction
from flota.manager.store.versions import secret_in_effect
from flota.rpc.errors import FailedPrecondition, NotFound, PermissionDenied
from flota.specs.access.ownership import STACK
from flota.specs.findings import Finding, Severity
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import write_field
from flota.specs.stacks.git_sync import secrets_of
from flota.stacks.difference import Fields, by_names, differing_fields
from flota.v1.following_pb2 import (
    ENV_FILE_VALUES_ALL,
    ENV_FILE_VALUES_COMMITTED,
    ENV_FILE_VALUES_UNSPECIFIED,
    EnvFileValues,
    FollowedStack,
    FollowSpec,
)
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.stack_pb2 import FieldPaths
from flota.v1.users_pb2 import Owner

_MAX_WARNINGS = 200


def secret_data(tx: Transaction, op: Operation, name: str) -> bytes:
    """Return a secret's data, or nothing for an empty name. Raises NotFound, PermissionDenied.

    The caller chooses where the data is sent, and must therefore be allowed to read the secret.
    """
    if not name:
        return b""
    secret = secret_in_effect(tx, name)
    if secret is None:
        raise NotFound.of("secret", name)
    if not may_read_secret(op.caller_in(tx), secret):
        raise PermissionDenied(f"user {op.caller_in(tx).user} may not use the secret {name}")
    return secret.spec.data


def check_may_follow(tx: Transaction, op: Operation, name: str, spec: FollowSpec) -> None:
    """Raises FailedPrecondition, NotFound, PermissionDenied."""
    op.record("FollowStack", name)
    check_stack(op.caller_in(tx), name)
    for secret in secrets_of(spec):
        secret_data(tx, op, secret)
        if (found := secret_in_effect(tx, secret)) is not None:
            if not may_read_secret(caller := acting_for(op.caller_in(tx), name), found):
                raise not_own(caller, f"the secret {secret}", stack_of(found.spec.annotations), sharing_advice(caller))
            tx.require(found)


def follow(
    tx: Transaction,
    op: Operation,
    name: str,
    spec: FollowSpec,
    env_file_values: EnvFileValues.ValueType = ENV_FILE_VALUES_UNSPECIFIED,
) -> FollowedStack:
    """Make a stack follow a repository, whose commits then deploy with the caller's rights.

    Raises the errors of `check_may_follow`.
    """
    check_may_follow(tx, op, name, spec)
    stored = tx.followed_stacks.by_name(name)
    stack = copy.deepcopy(stored) if stored is not None else FollowedStack(id=op.new_id(), name=name)
    stack.spec.CopyFrom(spec)
    if env_file_values:
        stack.status.env_file_values = env_file_values
    elif stored is None:
        deployed = tx.stacks.by_name(name) if tx.services.by("stack", name) else None
        is_committed = deployed is not None and deployed.had_committed_env_file
        stack.status.env_file_values = ENV_FILE_VALUES_COMMITTED if is_committed else ENV_FILE_VALUES_ALL
    stack.owner.CopyFrom(owner_of(op.caller_in(tx)))
    if stored is not None and stored.spec.variables_secret != spec.variables_secret:
        stack.ClearField("replaced_variables")
    if stored is not None and stored.owner.user != stack.owner.user and not _is_admin(tx, stored.owner):
        # The former owner has accepted inputs only for a deploy with fewer rights.
        stack.ClearField("accepted_index")
        if stack.HasField("replaced_variables"):
            stack.replaced_variables.ClearField("accepted")
    _ask(stack)
    stack.status.outdated = True
    (tx.create if stored is None else tx.update)(stack)
    return stack


def _is_admin(tx: Transaction, owner: Owner) -> bool:
    try:
        return is_admin(current_rights(tx, caller_of(owner)))
    except PermissionDenied:
        return False


def sync(tx: Transaction, op: Operation, name: str) -> FollowedStack:
    """Request an immediate full deploy of the newest commit. Raises FailedPrecondition, NotFound, PermissionDenied."""
    stack = copy.deepcopy(_stored(tx, op, "SyncStack", name))
    if stack.status.suspended:
        raise FailedPrecondition(f"stack {name} is suspended: run `flota stack resume {shell_words(name)}` first")
    _ask(stack)
    stack.status.outdated = True
    stack.status.applies_all = True
    tx.update(stack)
    return stack


def suspend(tx: Transaction, op: Operation, name: str, suspended: bool) -> FollowedStack:
    """Suspend git sync, or resume it and poll immediately. Raises FailedPrecondition, NotFound, PermissionDenied."""
    stack = copy.deepcopy(_stored(tx, op, "SuspendStack" if suspended else "ResumeStack", name))
    stack.status.suspended = suspended
    if not suspended:
        stack.status.asked += 1
    tx.update(stack)
    return stack


def declared_form(tables: Store | Transaction, stored: ServiceSpec) -> ServiceSpec:
    """A stored spec in the form that revisions have, with names instead of ids."""
    networks = filter(None, (tables.networks.get(one.target) for one in stored.task.networks))
    return by_names(stored, {network.id: network.spec.annotations.name for network in networks})


def note_commit(tx: Transaction, name: str, fields: Fields, findings: Sequence[Finding] = ()) -> None:
    """Remember the fields that a commit's run is about to write, by service, and the findings of its plan."""
    if (stored := tx.followed_stacks.by_name(name)) is not None:
        stack = copy.deepcopy(stored)
        _add(stack.status.unfinished, fields)
        tx.update(stack)
        note_findings(tx, name, findings)


def note_findings(tx: Transaction, name: str, findings: Sequence[Finding]) -> None:
    """Add the findings of a plan to the status of a followed stack."""
    if (stored := tx.followed_stacks.by_name(name)) is None:
        return
    stack = copy.deepcopy(stored)
    status = stack.status
    status.ClearField("notes")
    for finding in findings:
        if finding.severity == Severity.NOTE:
            status.notes.append(finding.to_message())
        elif finding not in status.warnings:
            status.warnings.append(finding)
    del status.warnings[:-_MAX_WARNINGS]
    tx.update(stack)


def note_rollback(tx: Transaction, name: str, fields: Fields, *, of_stack: bool = False) -> None:
    """Remember the fields that a user rolls back, by service, if the stack is followed."""
    stored = tx.followed_stacks.by_name(name)
    if stored is not None and fields:
        stack = copy.deepcopy(stored)
        _add(stack.status.rolled_back, fields)
        if of_stack:
            # The stack now runs a revision that the user has chosen, and no mix that a commit has made.
            stack.status.ClearField("left_rolled_back")
        stack.status.drift_checked = ""
        tx.update(stack)


def note_service_rollback(tx: Transaction, before: ServiceSpec, after: ServiceSpec) -> None:
    """`note_rollback` for a single service, given its stored specs."""
    name = after.annotations.labels.get(STACK, "")
    if tx.followed_stacks.by_name(name) is None:
        return
    if fields := differing_fields(declared_form(tx, before), declared_form(tx, after)):
        note_rollback(tx, name, {after.annotations.name: fields})


def _add(stored: MutableMapping[str, FieldPaths], fields: Fields) -> None:
    for service, paths in fields.items():
        stored[service].paths[:] = sorted({*stored[service].paths, *paths})


def unfollow(tx: Transaction, op: Operation, name: str) -> None:
    """Raises NotFound, PermissionDenied."""
    followed = _stored(tx, op, "UnfollowStack", name)
    tx.remove(followed)
    # The services keep running, so following again must not change their variables.
    is_committed = followed.status.env_file_values == ENV_FILE_VALUES_COMMITTED
    deployed = copy.deepcopy(tx.stacks.by_name(name))
    if deployed is not None and deployed.had_committed_env_file != is_committed:
        deployed.had_committed_env_file = is_committed
        tx.update(deployed)


def _ask(stack: FollowedStack) -> None:
    stack.status.asked += 1
    if stack.status.failed_commit:
        # Rebuild the images, since the failure's cause may be an image that was lost with its node.
        stack.status.ClearField("built")
    stack.status.ClearField("build_output")
    stack.status.failed_commit = stack.status.error = ""
    write_field(stack.status, "failure", "")


def _stored(tx: Transaction, op: Operation, call: str, name: str) -> FollowedStack:
    op.record(call, name)
    check_stack(op.caller_in(tx), name)
    stack = tx.followed_stacks.by_name(name)
    if stack is None:
        raise NotFound(f"stack {name} follows no repository")
    return stack
