"""The findings of a change to one service or several: a creation, an update, a rollback or a removal."""

import asyncio
from collections.abc import Iterator, Sequence

from flota.manager.access.permissions import is_admin
from flota.manager.findings import data, firewalls, interruptions, placement, secrets, settings, sharing
from flota.manager.findings.failures import checking
from flota.manager.homes.preflight import bind_sources, forecast
from flota.manager.operations import Operation
from flota.manager.operations.admission.change import Change
from flota.manager.store import Transaction
from flota.specs.findings import Finding, by_severity
from flota.v1.control_pb2 import NetworkUse
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec


async def of_changes(
    tx: Transaction, op: Operation, changes: Sequence[Change], *, is_deploy: bool = False, with_volumes: bool = False
) -> list[Finding]:
    """Check changes that `tx` already contains. A deploy also passes the services that it leaves unchanged.

    `with_volumes` says that the volumes of the removed services are deleted next.
    """
    changed: list[Change] = []
    before: dict[str, ServiceSpec] = {}
    specs: dict[str, ServiceSpec | None] = {}
    for change in changes:
        await asyncio.sleep(0)
        if change.before is not None:
            before[change.name] = change.before.spec
        if not change.is_idle:
            changed.append(change)
            specs[change.name] = None if change.after is None else change.after.spec
    findings: list[str] = []
    counted: dict[str, NetworkUse] = {}
    for change in changed:
        # Yield first, because the caller has just spent this turn of the event loop on the change itself.
        await asyncio.sleep(0)
        with checking(f"the change of service {change.name}", findings.append):
            texts = list(_of_change(tx, change, specs, counted, is_deploy, with_volumes))
            await asyncio.sleep(0)
            texts += await data.of_tasks(tx, change)
            findings += [Finding.of(text).but(service=change.name) for text in texts]
    remaining = [change.after for change in changes if change.after is not None]
    with checking("the objects that routes and policies name", findings.append):
        findings += await settings.of_references(tx, remaining)
    with checking("the nodes' firewalls", findings.append):
        findings += await firewalls.of_services(tx, remaining)
    with checking("which services lose access", findings.append):
        await asyncio.sleep(0)
        findings += sharing.lost_access(tx, changed)
        await asyncio.sleep(0)
    with checking("whether services form a quorum", findings.append):
        findings += await settings.undeclared_quorums(tx, remaining)
    with checking("whether the tasks find nodes", findings.append):
        findings += await placement.without_node(tx, changed, op.now())
    with checking("the bind sources", findings.append):
        # Only admins may add a bind mount, and other users must not learn which paths a node has.
        if op.check_task is not None and is_admin(op.caller_in(tx)):
            findings += await bind_sources.missing(specs, before, tx, op.check_task)
    return by_severity(findings)


def _of_change(
    tx: Transaction,
    change: Change,
    specs: forecast.Changes,
    counted: dict[str, NetworkUse],
    is_deploy: bool,
    with_volumes: bool,
) -> Iterator[str]:
    before, after = change
    if before is not None:
        yield from data.ended_protection(before.spec, None if after is None else after.spec, specs.values())
        yield from data.ended_files(tx, change, with_volumes=with_volumes)
        yield from data.released_addresses(before, None if after is None else after.spec)
    if after is None:
        return
    yield from settings.of_service(tx, after, counted)
    yield from secrets.carriage_returns(tx, after.spec)
    if not is_deploy:
        yield from secrets.replaced_versions(tx, (before or Service()).spec, after.spec)
    yield from settings.of_new_sockets(before, after)
    if before is not None:
        yield from data.unmounted(tx, before, after.spec)
        yield from data.restored_files(tx, before, after)
        yield from interruptions.of_update(tx, before, after)
        for swap in forecast.other_volumes(after.spec, before, tx):
            yield Finding(swap, remedy="to keep the data, mount the former volume", key="volumes")
    if after.spec.task.container.mounts:
        yield from forecast.separate_homes(after.spec, specs, tx)
        if is_deploy:
            yield from forecast.missing_external(after.spec, tx)
