"""Every kind of read, in a transaction and after its commit, agrees with a dictionary that got the same writes."""

import copy

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flota.manager.store import LocalProposer, Store
from flota.specs.access.ownership import STACK
from flota.v1.objects_pb2 import Config
from tests.simulation.virtual_time import run

IDS, STACKS = ("a1", "a2", "b1"), ("shop", "blog")
# An id, and the stack to which the config is written. A config's name changes with its stack.
WRITES = st.tuples(st.sampled_from(IDS), st.sampled_from([*STACKS, "remove", "require"]))


def ids(configs):
    return sorted(config.id for config in configs)


def check(table, model):
    assert ids(table) == sorted(model)
    assert ids(table.by_prefix("a")) == sorted(id for id in model if id.startswith("a"))
    for stack in STACKS:
        assert ids(table.by("stack", stack)) == sorted(id for id in model if model[id] == stack)
        for id in IDS:
            assert table.by_name(f"{stack}_{id}") == (table.get(id) if model.get(id) == stack else None)


def apply(tx, writes, model):
    removed = set()
    for id, action in writes:
        stored = tx.configs.get(id)
        if action in STACKS and id not in removed:
            config = copy.deepcopy(stored) if stored else Config(id=id)
            config.spec.annotations.name = f"{action}_{id}"
            config.spec.annotations.labels[STACK] = model[id] = action
            (tx.update if stored else tx.create)(config)
        elif stored and action == "require":
            tx.require(stored)
        elif stored:
            tx.remove(stored)
            removed.add(id)
            del model[id]
        check(tx.configs, model)


@given(st.lists(st.lists(WRITES, min_size=2, max_size=6), min_size=2, max_size=4))
def test_reads_see_all_earlier_writes(transactions):
    async def commit_all():
        store, model = Store(), {}
        LocalProposer(store)
        for writes in transactions:
            await store.update(lambda tx, writes=writes: apply(tx, writes, model))
            check(store.configs, model)

    run(commit_all())


async def test_one_transaction_can_remove_an_object_and_give_its_name_to_another():
    def replace(tx):
        tx.remove(tx.configs.get("old"))
        tx.create(Config(id="new", spec=spec))

    store, spec = Store(), {"annotations": {"name": "site"}}
    LocalProposer(store)
    await store.update(lambda tx: tx.create(Config(id="old", spec=spec)))
    await store.update(replace)
    assert store.configs.by_name("site").id == "new"


def test_an_unknown_kind_cannot_be_watched():
    with pytest.raises(ValueError, match="cannot watch"):
        Store().watch("tasks")


async def test_a_watch_resumes_in_the_middle_of_packed_events(monkeypatch):
    monkeypatch.setattr("flota.manager.store.watch._UNPACKED", 1)
    store = Store()
    LocalProposer(store)
    for id in IDS:
        await store.update(lambda tx, id=id: tx.create(Config(id=id)))
    with store.watch(after=store.configs.get("a1").meta.version.index) as changes:
        assert (await changes.next())[0].object.id == "a2"
