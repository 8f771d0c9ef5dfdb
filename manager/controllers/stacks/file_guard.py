"""Judges whether a deploy applies its files (stacks/unapplied.py), with what only the leader knows."""

import asyncio
from dataclasses import replace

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
    files = unapplied.judge(stack, replace(state, all_networks={one.id: one for one in store.networks}), last)
    before = [service.spec for service in state.services.values()]
    before += [spec for revision in last.revisions for spec in revision.services]
    volumes = await external_volumes.judge(stack.services, before, store, op.volumes_on, op.may_have_backup)
    stack.unapplied = files.entries | volumes.entries
    return "; ".join(filter(None, (files.refusal, volumes.refusal)))
