"""Dry run: checks whether all of several changes would be accepted, before the first one is made."""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Any

from flota.manager.control.base import ControlBase, spec_of
from flota.manager.control.services import create_as_requested, findings_of, update_as_requested
from flota.manager.findings.change import Change, changes_in
from flota.manager.findings.services import of_changes
from flota.manager.homes.placement import shared_volumes
from flota.manager.homes.preflight import external_volumes
from flota.manager.operations import Operation
from flota.manager.operations.networks import networks
from flota.manager.operations.secrets import secrets_and_configs
from flota.manager.operations.services import services
from flota.manager.store import Transaction
from flota.rpc.auth.callers import current_caller
from flota.rpc.errors import FailedPrecondition, FlotaError, InvalidArgument, PermissionDenied
from flota.specs.findings import to_message
from flota.v1.control_pb2 import CheckChangesRequest, CheckChangesResponse


class Checking(ControlBase):
    """The dry-run RPC for changes to networks, secrets, configs and services."""

    async def CheckChanges(self, request: CheckChangesRequest, context: Any) -> CheckChangesResponse:
        """Apply the changes to a throwaway copy of the current state. Raises the error of the first refused change."""
        tx = (await self._fresh()).trial()
        with self._operations.begin(current_caller()) as op:
            for change in request.changes:
                word = change.WhichOneof("call")
                if word is None:
                    raise InvalidArgument("a change is of no kind that this manager knows: upgrade flota")
                call = getattr(change, word)
                try:
                    await op.attempt(tx, partial(_try, op, word, call))
                except FlotaError as error:
                    if request.only_asks and isinstance(error, PermissionDenied):
                        return CheckChangesResponse(denied=str(error))
                    raise _named(error, word.partition("_")[2], _name(tx, call)) from None
                # Yield, because a stack may be large and this event loop also sends Raft heartbeats. Later iterations
                # may therefore see concurrent writes.
                await asyncio.sleep(0)
            if request.only_asks:
                return CheckChangesResponse()
            changes = changes_in(tx)
            await _check_data_kept(tx, request, changes)
            if request.from_file:
                await _check_external_volumes(tx, op, changes)
            if len(changes) == len(request.changes) == 1:
                findings = await findings_of(tx, op, changes[0], request.changes[0].update_service)
            else:
                findings = await of_changes(tx, op, changes)
        return CheckChangesResponse(findings=to_message(findings))


async def _check_data_kept(tx: Transaction, request: CheckChangesRequest, changes: Sequence[Change]) -> None:
    """Apply the rules that judge all changes together. Raises FailedPrecondition."""
    # A rollback is never refused, and a service that replaces one of Docker's stays as it is.
    if any(one.update_service.rollback or one.create_service.defers_ports for one in request.changes):
        return
    for before, after in changes:
        if after is not None and (why := shared_volumes.refusal(before, after, tx)):
            raise _named(FailedPrecondition(why), "service", after.spec.annotations.name)
        await asyncio.sleep(0)


async def _check_external_volumes(tx: Transaction, op: Operation, changes: Sequence[Change]) -> None:
    before = [change.before.spec for change in changes if change.before is not None]
    after = [change.after.spec for change in changes if change.after is not None]
    if refusal := (await external_volumes.judge(after, before, tx, op.volumes_on, op.may_have_backup)).refusal:
        raise FailedPrecondition(refusal)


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
            services.remove_service(tx, op, call.service_id, prunes=call.prunes)


def _name(tx: Transaction, call: Any) -> str:
    named = call if hasattr(call, "spec") else tx.services.get(call.service_id)
    name: str = call.service_id if named is None else named.spec.annotations.name
    return name
