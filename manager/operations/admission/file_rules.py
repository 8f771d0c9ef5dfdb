"""The admission rules for the keys of a stack's files, which may stay as they were deployed before."""

import asyncio
from dataclasses import replace

from flota.manager.operations.admission import network_modes
from flota.manager.operations.admission.proposal import Proposal, ShownInPlan, whole
from flota.stacks import unapplied


@whole
async def shared_network(proposal: Proposal) -> None:
    """Refuse a new `network_mode: service:…`."""
    files = proposal.files
    assert files is not None
    await asyncio.to_thread(network_modes.check, files.stack, files.state, files.revisions)


@whole
async def applied_keys(proposal: Proposal) -> None:
    """Refuse new keys that no deploy can apply, and list all such keys for the stack's revision."""
    files, tx = proposal.files, proposal.tx
    assert files is not None
    if (followed := tx.followed_stacks.by_name(files.stack.name)) is not None:
        # The reader of the commit has accepted these.
        files.last.keys.update(f"{unapplied.VARIABLE} {name}" for name in followed.status.unset_variables)
    state = replace(files.state, all_networks={one.id: one for one in tx.networks})
    verdict = await asyncio.to_thread(unapplied.judge, files.stack, state, files.last)
    files.stack.unapplied = verdict.entries
    if verdict.refusal:
        raise ShownInPlan(verdict.refusal)
