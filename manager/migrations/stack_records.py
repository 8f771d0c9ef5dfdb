"""Converts the configs in which releases before 0.12.0 kept a large stack's revisions, and every deploy's lock."""

from functools import partial

from flota.manager.controllers.stacks.history import drop_oldest
from flota.manager.store import Store, Transaction
from flota.specs.ids import new_id
from flota.specs.stacks.stack_records import RECORD
from flota.stacks.records import TURN, from_config
from flota.v1.stack_pb2 import Stack


async def adopt_revisions(store: Store) -> None:
    """Move each revision from its config into the store, where it keeps its id. Remove the locks."""
    for config in store.configs:
        if config.spec.annotations.labels.get(RECORD) == TURN or from_config(config) is not None:
            await store.update(partial(_adopt, config.id))


def _adopt(config_id: str, tx: Transaction) -> None:
    if (config := tx.configs.get(config_id)) is None:
        return
    tx.remove(config)
    if (revision := from_config(config)) is None:
        return
    if tx.stacks.by_name(revision.stack) is None:
        tx.create(Stack(id=new_id(), name=revision.stack))
    if all(each.number != revision.number for each in tx.stack_revisions.by("stack", revision.stack)):
        revision.ClearField("meta")
        tx.create(revision)
        # The command trimmed the history only when an admin ran it.
        drop_oldest(tx, revision.stack)
