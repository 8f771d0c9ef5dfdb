"""Reports what the files of a stack's newest revision ask for, and its deploy did not apply (stacks/unapplied.py)."""

import asyncio

from flota.manager.access.permissions import stack_of
from flota.manager.controllers.stacks.history import revisions
from flota.manager.problems.model import WARNING, AsyncFindings, Code, Subject, View, each, whole_swarm
from flota.manager.problems.rules.deploys import VARIABLE_UNSET
from flota.specs.messages.command_lines import shell_words
from flota.stacks.late_keys import is_reported
from flota.stacks.records import unpack
from flota.stacks.unapplied import REMEDIES, VARIABLE, kind_of
from flota.v1.stack_pb2 import StackRevision

NOT_APPLIED = Code(
    "file-not-applied",
    "deploy",
    WARNING,
    meaning="A stack runs without a setting that its files ask for, such as a network's encryption, or mounts an "
    "`external` volume that no node had. Its deploy [was not refused](compose.md#what-a-deploy-refuses) because the "
    "previous revision had the same fault.",
)


@whole_swarm("stack_revision")
async def unapplied_files(view: View) -> AsyncFindings:
    store = view.store
    names = {stack_of(service.spec.annotations) async for service in each(list(store.services))} - {""}
    newest = [(name, past[0]) async for name in each(sorted(names)) if (past := revisions(store, name))]
    if not newest:
        return
    unpacked = await asyncio.to_thread(
        lambda: [(unpack(one.content) or StackRevision()).unapplied for _, one in newest]
    )
    for (name, _), entries in zip(newest, unpacked, strict=True):
        subject = Subject("stack", name, stack=name)
        for kind, remedy in REMEDIES.items():
            texts = sorted(text for key, text in entries.items() if kind_of(key) == kind and is_reported(key))
            if not texts:
                continue
            fix = f"{remedy}; then deploy again; to see its files: flota stack history {shell_words(name)}"
            if kind != VARIABLE:
                text = f"stack {name} is not what its files say: {'; '.join(texts)}"
                yield NOT_APPLIED.problem(subject, text, fix, part=kind)
            elif store.followed_stacks.by_name(name) is None:
                # The rule for followed stacks reports theirs.
                text = f"stack {name} runs with empty values: {'; '.join(texts)}"
                yield VARIABLE_UNSET.problem(subject, text, fix, part="variables")
