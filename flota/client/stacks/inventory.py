"""Reads a stack's objects, which are identified by its label, and its history."""

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from flota.client.errors import Missing
from flota.client.session import Session
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import Wording, read_field
from flota.specs.stacks.stack_records import is_record
from flota.stacks.model import Stack, StackState
from flota.stacks.translation.names import NAMESPACE
from flota.v1.control_pb2 import (
    ListConfigsRequest,
    ListFilters,
    ListNetworksRequest,
    ListSecretsRequest,
    ListServicesRequest,
    ListTasksRequest,
)
from flota.v1.objects_pb2 import Service, Task
from flota.v1.stack_pb2 import GetStackRequest, StackRevision
lazy from flota.stacks.records import unpack
lazy from flota.stacks.unapplied import LastRevisions, Verdict, judge


class Revision(NamedTuple):
    """An entry of a stack's history."""

    revision: StackRevision
    # "converged", or the reason why the deploy did not converge. Empty if no client waited for the result.
    outcome: str
    # As in StoredRevision.
    unproven_services: Sequence[str] = ()
    # `outcome` with its steps.
    diagnostic: Wording = ""


def of_stack(name: str) -> ListFilters:
    """The label filter for objects of a stack."""
    return ListFilters(labels={NAMESPACE: name})


async def services_of(session: Session, name: str) -> list[Service]:
    return list((await session.control.ListServices(ListServicesRequest(filters=of_stack(name)))).services)


async def inventory(session: Session, name: str) -> StackState:
    """Read all objects of a stack."""
    mine = of_stack(name)
    services, networks, secrets, configs = await session.gather(
        services_of(session, name),
        session.control.ListNetworks(ListNetworksRequest(filters=mine)),
        session.control.ListSecrets(ListSecretsRequest(filters=mine)),
        session.control.ListConfigs(ListConfigsRequest(filters=mine)),
    )
    return StackState(
        {service.spec.annotations.name: service for service in services},
        {network.spec.annotations.name: network for network in networks.networks},
        {secret.spec.annotations.name: secret for secret in secrets.secrets},
        {config.spec.annotations.name: config for config in configs.configs if not is_record(config)},
    )


async def judged(session: Session, stack: Stack) -> Verdict:
    """Return what a deploy of `stack` would not apply, as far as a client can tell."""
    request = GetStackRequest(
        name=stack.name, with_revisions=True, with_source=bool(stack.unapplied or stack.applied_keys)
    )
    past = (await session.control.GetStack(request)).revisions
    networks = (await session.control.ListNetworks(ListNetworksRequest())).networks
    existing = replace(await inventory(session, stack.name), all_networks={network.id: network for network in networks})
    return judge(stack, existing, LastRevisions.before(stack, existing, past))


async def withheld_keys(session: Session, stack: Stack) -> dict[str, str]:
    """Return the entries of `stack.applied_keys` without which its services go on running (late_keys.py)."""
    return {key: text for key, text in (await judged(session, stack)).entries.items() if key in stack.applied_keys}


async def tasks_of(session: Session, service_ids: list[str]) -> list[Task]:
    if not service_ids:
        return []
    request = ListTasksRequest(filters=ListFilters(service_ids=service_ids))
    return list((await session.control.ListTasks(request)).tasks)


async def history(session: Session, name: str) -> list[Revision]:
    """The revisions of a stack, the newest first."""
    stored = (await session.control.GetStack(GetStackRequest(name=name, with_revisions=True))).revisions
    return [
        Revision(revision, each.outcome, each.unproven_services, read_field(each, "outcome"))
        for each in stored
        if (revision := unpack(each.content)) is not None
    ]


def find_revision(revisions: Sequence[Revision], stack: str, number: int) -> StackRevision:
    """Return the revision with this number. Raises Missing, which lists the existing numbers."""
    for each in revisions:
        if each.revision.revision == number:
            return each.revision
    known = ", ".join(str(each.revision.revision) for each in revisions) or "none"
    raise Missing(
        f"stack {stack} has no revision {number}; kept are: {known} (flota stack history {shell_words(stack)})"
    )
