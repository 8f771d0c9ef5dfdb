"""Dry run: checks whether all of several changes would be accepted, before the first one is made."""

import asyncio
from collections.abc import Collection
from functools import partial
from typing import Any

from flota.manager.access.permissions import check_stack, stack_of
from flota.manager.control.base import ControlBase, spec_of
from flota.manager.control.services import create_as_requested, findings_of, intent_of, update_as_requested
from flota.manager.findings.services import of_changes
from flota.manager.operations import Operation
from flota.manager.operations.admission.admission import Stage, admit_in_steps
from flota.manager.operations.admission.change import Change, changes_in
from flota.manager.operations.admission.proposal import Intent, Origin, Proposal
from flota.manager.operations.networks import networks
from flota.manager.operations.secrets import secrets_and_configs
from flota.manager.operations.services import services
from flota.manager.store import Transaction
from flota.rpc.auth.callers import current_caller
from flota.rpc.errors import FlotaError, InvalidArgument, PermissionDenied
from flota.specs.findings import to_message
from flota.specs.messages.error_reasons import refused_change
from flota.stacks.lost_writers import LostWriters, undeclared
from flota.v1.control_pb2 import CheckChangesRequest, CheckChangesResponse
from flota.v1.objects_pb2 import Service

# The name of a field of CheckChangesRequest.Change, and its request.
type _Call = tuple[str, Any]


class Checking(ControlBase):
    """The dry-run RPC for changes to networks, secrets, configs and services."""

    async def CheckChanges(self, request: CheckChangesRequest, context: Any) -> CheckChangesResponse:
        """Apply the changes to a throwaway copy of the current state. Raises the error of the first refused change."""
        tx = (await self._fresh()).trial()
        calls = list(map(_call_of, request.changes))
        with self._operations.begin(current_caller()) as op:
            try:
                changes = await _admitted(tx, op, request, calls)
            except PermissionDenied as error:
                if request.only_asks:
                    return CheckChangesResponse(denied=_unnamed(error))
                # The interceptor records every denial.
                raise
            except FlotaError as error:
                if request.is_attempt:
                    _record(tx, op, calls, error)
                raise
            if request.only_asks:
                return CheckChangesResponse()
            if len(changes) == len(request.changes) == 1:
                findings = await findings_of(tx, op, changes[0], request.changes[0].update_service)
            else:
                findings = await of_changes(tx, op, changes)
        return CheckChangesResponse(findings=to_message(findings))


def _call_of(change: CheckChangesRequest.Change) -> _Call:
    if (word := change.WhichOneof("call")) is None:
        raise InvalidArgument("a change is of no kind that this manager knows: upgrade flota")
    return word, getattr(change, word)


async def _admitted(tx: Transaction, op: Operation, request: CheckChangesRequest, calls: list[_Call]) -> list[Change]:
    """Carry out the calls in `tx`, and return the changes of services. Raises the first refusal."""
    if (waiting := tx.services.get(request.waiting_service_id)) is not None:
        await _admit_waiting(tx, op, waiting, request.deployed_services)
    for word, call in calls:
        try:
            await op.attempt(tx, partial(_try, op, word, call))
        except FlotaError as error:
            raise _named(error, word.partition("_")[2], _name(tx, call)) from None
        # Yield, because a stack may be large and this event loop also sends Raft heartbeats. Later iterations may
        # therefore see concurrent writes.
        await asyncio.sleep(0)
    proposal = Proposal(tx, op, Origin(_intent_of_all(request)), changes := changes_in(tx))
    for stage in () if request.only_asks else (Stage.RESULT, Stage.DRY_RUN):
        await admit_in_steps(stage, proposal)
    return changes


async def _admit_waiting(tx: Transaction, op: Operation, service: Service, deployed: Collection[str]) -> None:
    """Judge a service that Docker's deploy has created, now that its whole file is known."""
    stack = stack_of(service.spec.annotations)
    check_stack(op.caller_in(tx), stack)
    lost = LostWriters(undeclared(tx.services.by("stack", stack), deployed))
    await admit_in_steps(Stage.PLAN, Proposal(tx, op, Origin(Intent.DOCKER), [Change(None, service)], lost=lost))


def _intent_of_all(request: CheckChangesRequest) -> Intent:
    if any(one.update_service.rollback for one in request.changes):
        return Intent.SERVICE_ROLLBACK
    if any(one.create_service.defers_ports for one in request.changes):
        return Intent.MIGRATION
    return Intent.DOCKER if request.from_file else Intent.USER_EDIT


def _record(tx: Transaction, op: Operation, calls: list[_Call], error: FlotaError) -> None:
    """Record the refusal as that of the call which the error names, or else of the first call."""
    names = {(word.partition("_")[2], _name(tx, call)): word for word, call in calls}
    kind, name = error.names.get("changed_kind", ""), error.names.get("changed_name", "")
    if not kind:
        kind, name = next(iter(names), ("", ""))
    op.record_refusal(names.get((kind, name), "create_service").title().replace("_", ""), name, error)


def _unnamed(error: FlotaError) -> str:
    refused = refused_change(error.names, str(error))
    return str(error) if refused is None else refused[2]


def _named(error: FlotaError, kind: str, name: str) -> FlotaError:
    named = type(error)(f"{kind} {name}: {error}")
    named.reason = error.reason
    named.names = {**error.names, "changed_kind": kind, "changed_name": name}
    return named


def _try(op: Operation, word: str, call: Any, tx: Transaction) -> None:
    match word:
        case "create_network":
            networks.create_network(tx, op, spec_of("network", call))
        case "create_secret":
            secrets_and_configs.create_file(tx, op, secrets_and_configs.SECRET, spec_of("secret", call), head_only=True)
        case "create_config":
            secrets_and_configs.create_file(tx, op, secrets_and_configs.CONFIG, spec_of("config", call), head_only=True)
        case "create_service":
            create_as_requested(tx, op, call, spec_of("service", call))
        case "update_service":
            update_as_requested(tx, op, call)
        case _:
            services.remove_service(tx, op, call.service_id, Origin(intent_of(tx, call)))


def _name(tx: Transaction, call: Any) -> str:
    named = call if hasattr(call, "spec") else tx.services.get(call.service_id)
    name: str = call.service_id if named is None else named.spec.annotations.name
    return name
