"""Judges whether a deploy applies its files (stacks/unapplied.py), with what only the leader knows."""

import asyncio
from dataclasses import replace

from flota.manager.access.permissions import is_admin
from flota.manager.controllers.stacks.history import revisions
from flota.manager.homes.preflight import external_volumes
from flota.manager.operations import Operation
from flota.manager.store import Store
from flota.stacks import unapplied
from flota.stacks.model import Stack, StackState


async def judge(store: Store, op: Operation, stack: Stack, state: StackState) -> str:
    """Complete `stack.unapplied`, and return why the deploy is refused, or ""."""
    last = await asyncio.to_thread(unapplied.LastRevisions.before, stack, state, revisions(store, stack.name))
    if (followed := store.followed_stacks.by_name(stack.name)) is not None:
        # The reader of the commit has accepted these.
        last.keys.update(f"{unapplied.VARIABLE} {name}" for name in followed.status.unset_variables)
    if not is_admin(op.caller_in(store.trial())):
        withhold_profiles(stack, last)
    files = unapplied.judge(stack, replace(state, all_networks={one.id: one for one in store.networks}), last)
    before = [service.spec for service in state.services.values()]
    before += [spec for revision in last.revisions for spec in revision.services]
    volumes = await external_volumes.judge(stack.services, before, store, op.volumes_on)
    stack.unapplied = files.entries | volumes.entries
    return "; ".join(filter(None, (files.refusal, volumes.refusal)))


def withhold_profiles(stack: Stack, last: unapplied.LastRevisions) -> None:
    """Leave out the seccomp profiles that the last revision ran without. Only an admin may add one."""
    for spec in stack.services:
        name, container = spec.annotations.name, spec.task.container
        if container.seccomp_profile and last.had(key := f"{unapplied.SECCOMP} {name}"):
            container.seccomp_profile = ""
            stack.unapplied[key] = f"service {name} runs without its seccomp profile, which only an admin can add"
            stack.warnings.append(stack.unapplied[key])
