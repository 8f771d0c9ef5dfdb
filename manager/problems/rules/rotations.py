"""Rotations of secrets, configs and keys that have not reached all their consumers."""

import asyncio
from collections.abc import Iterable

from flota.manager.ca.rotation import nodes_behind
from flota.manager.controllers.stacks.history import revisions
from flota.manager.operations.secrets.outdated_consumers import outdated_consumers
from flota.manager.operations.swarm.backup_targets import retired_passwords
from flota.manager.problems.model import (
    ADVICE,
    SWARM,
    WARNING,
    AsyncFindings,
    Code,
    Findings,
    Subject,
    View,
    each,
    whole_swarm,
)
from flota.manager.store.versions import table_of
from flota.specs.messages.command_lines import shell_words
from flota.specs.nodes.node_names import node_name
from flota.specs.versions import KINDS, File, full_name, name_of
from flota.stacks.pruning import entry
from flota.stacks.records import unpack

OUTDATED = Code(
    "version-outdated",
    "deploy",
    WARNING,
    meaning="A secret or config was rotated, but a service, route, followed stack or backup target has another version "
    "than the current one. This is only advice if the stack's file names that version with its number.",
    # A rotation stores the new version first, and then updates the consumers one after the other.
    delay=30,
)
ROOT = Code(
    "root-rotation-unfinished",
    "certificate",
    WARNING,
    meaning="`flota swarm ca --rotate` waits for nodes. Until it ends, the old root and join tokens stay valid.",
    remedy="Start the nodes, or remove them. Then back up the swarm.",
    grace=5.0,
)
BACKUP_KEY = Code(
    "backup-password-unfinished",
    "backup",
    WARNING,
    meaning="A change of a backup target's password is unfinished. Backups work, but the old password may open them.",
    remedy="Repeat the change. If the target allows no deletions, remove the old keys with restic, and then the old "
    "secret.",
    admin_only=True,
)


@whole_swarm("secret", "config", "service", "stack", "followed_stack", "backup_target")
async def outdated_versions(view: View) -> AsyncFindings:
    store = view.store
    pinned: dict[str, set[str]] = {}
    for kind in KINDS:
        objects: Iterable[File] = table_of(store, kind).values()
        rotated = {name_of(obj) async for obj in each(objects) if name_of(obj) != full_name(obj)}
        for name in sorted(rotated):
            for found in list(outdated_consumers(store.trial(), kind, name)):
                service = store.services.by_name(found.use.name) if found.use.kind == "service" else None
                subject = service or Subject(kind, name, f"{found.use.kind} {found.use.name}", found.stack)
                part = entry(kind, found.version)
                if any(not run.finished for run in store.stack_runs.by("stack", found.stack)):
                    yield OUTDATED.undecided(subject, part)
                    continue
                if found.stack not in pinned:
                    pinned[found.stack] = await _pinned_versions(view, found.stack)
                if part in pinned[found.stack]:
                    fix = f"name {name} without a number in the file; " + found.fix
                    yield OUTDATED.problem(subject, found.text, fix, part=part, severity=ADVICE)
                else:
                    yield OUTDATED.problem(subject, found.text, found.fix, part=part, planned=True)
            await asyncio.sleep(0)


async def _pinned_versions(view: View, stack: str) -> set[str]:
    past = revisions(view.store, stack)
    newest = await asyncio.to_thread(unpack, past[0].content) if past else None
    return set(newest.pinned_versions) if newest is not None else set()


@whole_swarm("cluster", every=5.0)
async def unfinished_root_rotation(view: View) -> AsyncFindings:
    cluster = view.store.cluster
    if cluster is None or not cluster.root_ca.HasField("rotation"):
        return
    behind = await asyncio.to_thread(nodes_behind, list(view.store.nodes), cluster.root_ca)
    if names := sorted(map(node_name, behind)):
        text = f"the old root and join tokens stay valid: the root's rotation waits for {', '.join(names)}"
        yield ROOT.problem(SWARM, text, "start or remove these nodes: flota node ls")


@whole_swarm("backup_target", "secret")
def unfinished_password_changes(view: View) -> Findings:
    for target in view.store.backup_targets:
        if retired := sorted(map(full_name, retired_passwords(view.store, target))):
            text = f"the password change of backup target {target.name} has not ended: {', '.join(retired)} may open it"
            secret = "SECRET" if target.password_secret in retired else target.password_secret
            fix = f"flota backup target update --password-secret {shell_words(secret, target.name)}"
            yield BACKUP_KEY.problem(SWARM, text, fix, part=target.name)
