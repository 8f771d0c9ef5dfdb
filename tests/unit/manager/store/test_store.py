"""The store, with single-member consensus."""

import asyncio
import itertools
import os
from collections.abc import Callable
from types import SimpleNamespace

import pytest
from google.protobuf.timestamp_pb2 import Timestamp

from flota.manager.store import (
    Compacted,
    Conflict,
    LocalProposer,
    NameTaken,
    Store,
    Transaction,
    TransactionTooLarge,
    WatchClosed,
)
from flota.manager.store.schema import KINDS, word_of
from flota.manager.store.watch import Event, WatchHub
from flota.rpc.errors import NotFound, Unavailable
from flota.v1.objects_pb2 import Cluster, Config, Node, Service, ServiceHistory, Task
from flota.v1.stack_pb2 import StackBatch, StackRun
from flota.v1.store_pb2 import StoreAction
from flota.v1.types_pb2 import TaskState, Version


@pytest.fixture
def store() -> Store:
    store = Store()
    LocalProposer(store)
    return store


def service(id: str, name: str) -> Service:
    made = Service(id=id)
    made.spec.annotations.name = name
    return made


def task(id: str, service_id: str = "s1", node_id: str = "", slot: int = 1) -> Task:
    return Task(id=id, service_id=service_id, node_id=node_id, slot=slot)


async def test_a_created_object_is_found_by_id_name_prefix_and_index(store: Store) -> None:
    def change(tx: Transaction) -> None:
        tx.create(service("abc", "web"))
        tx.create(task("t1", "abc", "n1", 1))
        tx.create(task("t2", "abc", "", 2))

    await store.update(change)
    assert store.services.get("abc") is store.services.by_name("web") is store.services.by_prefix("ab")[0]
    assert [t.id for t in store.tasks.by("service", "abc")] == ["t1", "t2"]
    assert [t.id for t in store.tasks.by("node", "n1")] == ["t1"]
    assert [t.id for t in store.tasks.by("slot", ("abc", 2))] == ["t2"]
    assert store.services.get("abc").meta.version.index == store.index == 1


async def test_an_update_changes_the_indices_and_the_version(store: Store) -> None:
    await store.update(lambda tx: tx.create(task("t1", node_id="n1")))
    changed = Task()
    changed.CopyFrom(store.tasks.get("t1"))
    changed.node_id = "n2"
    await store.update(lambda tx: tx.update(changed))
    assert store.tasks.by("node", "n1") == []
    stored = store.tasks.by("node", "n2")[0]
    assert stored.meta.version.index == 2
    assert stored.meta.created_at.ToNanoseconds() <= stored.meta.updated_at.ToNanoseconds()


async def test_a_transaction_sees_its_own_writes(store: Store) -> None:
    await store.update(lambda tx: tx.create(task("old", node_id="n1")))

    def change(tx: Transaction) -> None:
        tx.create(task("new", node_id="n1"))
        assert {t.id for t in tx.tasks.by("node", "n1")} == {"old", "new"}
        tx.remove(tx.tasks.get("old"))
        assert [t.id for t in tx.tasks.by("node", "n1")] == ["new"]
        assert tx.tasks.get("old") is None
        assert len(tx.tasks) == 1
        tx.create(service("s", "web"))
        assert tx.services.by_name("web").id == "s"

    await store.update(change)
    assert store.tasks.get("old") is None


async def test_a_transaction_with_a_stale_version_is_refused_entirely(store: Store) -> None:
    await store.update(lambda tx: tx.create(task("t1")))
    stale = Task()
    stale.CopyFrom(store.tasks.get("t1"))
    await store.update(lambda tx: tx.update(stale))

    def change(tx: Transaction) -> None:
        tx.create(task("t2"))
        tx.update(stale)

    with pytest.raises(Conflict, match="rests on version 1"):
        await store.update(change)
    assert store.tasks.get("t2") is None


class Asleep:
    """The proposer of a suspended, deposed leader. The first read barrier applies the commit that it missed."""

    def __init__(self, store: Store, missed: Callable[[Transaction], None]) -> None:
        self._store, self._missed = store, missed
        self.asked = 0
        store.use(self)

    async def propose(self, data: bytes) -> object:
        raise Unavailable("this manager is not the leader")

    async def read_barrier(self) -> None:
        self.asked += 1
        if self.asked == 1:
            transaction = Transaction(self._store._tables)
            self._missed(transaction)
            assert self._store.apply(self._store.index + 1, transaction.to_entry(0)) is None


async def test_a_stale_leader_reevaluates_an_empty_transaction_on_the_newest_state(store: Store) -> None:
    await store.update(lambda tx: tx.create(service("s", "web")))
    old = store.services.get("s")
    newer = service("s", "db")
    newer.meta.version.index = old.meta.version.index
    asleep = Asleep(store, lambda tx: tx.update(newer))

    def rename(tx: Transaction) -> str:
        stored = tx.services.get("s")
        if stored.spec.annotations.name != "web":
            tx.update(old)
        return "it is called web"

    with pytest.raises(Unavailable):
        await store.update(rename)
    assert asleep.asked == 1
    assert await store.update(lambda tx: tx.services.get("s").spec.annotations.name) == "db"


async def test_a_stale_leader_reevaluates_a_refusal_on_the_newest_state(store: Store) -> None:
    await store.update(lambda tx: tx.create(service("s", "web")))

    def remove(tx: Transaction) -> str:
        found = tx.services.by_name("made")
        if found is None:
            raise NotFound("there is no service made")
        return found.id

    asleep = Asleep(store, lambda tx: tx.create(service("m", "made")))
    assert await store.update(remove) == "m"
    assert asleep.asked == 1
    # The error is raised if it also occurs on the newest state.
    asleep = Asleep(store, lambda tx: tx.remove(tx.services.get("m")))
    with pytest.raises(NotFound):
        await store.update(remove)


async def test_a_committed_update_needs_no_read_barrier(store: Store) -> None:
    barriers = 0

    class Counting(LocalProposer):
        async def read_barrier(self) -> None:
            nonlocal barriers
            barriers += 1

    Counting(store)
    await store.update(lambda tx: tx.create(service("s", "web")))
    assert barriers == 0


async def test_a_change_is_run_again_when_it_lost_a_race(store: Store) -> None:
    await store.update(lambda tx: tx.create(Node(id="n1")))
    proposer = store._proposer
    raced = False

    class Racing:
        async def propose(self, data: bytes) -> object:
            nonlocal raced
            if not raced:
                raced = True
                store.use(proposer)
                other = Node()
                other.CopyFrom(store.nodes.get("n1"))
                other.status.message = "first"
                await store.update(lambda tx: tx.update(other))
                store.use(self)
            return await proposer.propose(data)

    store.use(Racing())

    def change(tx: Transaction) -> None:
        node = Node()
        node.CopyFrom(tx.nodes.get("n1"))
        node.status.message += " second"
        tx.update(node)

    await store.update(change)
    assert store.nodes.get("n1").status.message == "first second"


async def test_require_fails_the_transaction_if_the_required_object_was_removed(store: Store) -> None:
    await store.update(lambda tx: tx.create(Config(id="c1")))
    seen = store.configs.get("c1")
    await store.update(lambda tx: tx.remove(seen))

    def change(tx: Transaction) -> None:
        tx.require(seen)
        tx.create(service("s1", "web"))

    with pytest.raises(Conflict, match="config c1 does not exist"):
        await store.update(change)
    assert len(store.services) == 0


async def test_names_are_unique_per_kind_and_free_again_after_removal(store: Store) -> None:
    await store.update(lambda tx: tx.create(service("s1", "web")))
    with pytest.raises(NameTaken, match="'web' is taken"):
        await store.update(lambda tx: tx.create(service("s2", "web")))

    def twice(tx: Transaction) -> None:
        tx.create(service("s3", "db"))
        tx.create(service("s4", "db"))

    with pytest.raises(NameTaken):
        await store.update(twice)

    def replace(tx: Transaction) -> None:
        tx.remove(tx.services.get("s1"))
        tx.create(service("s2", "web"))

    await store.update(replace)
    assert store.services.by_name("web").id == "s2"


async def test_a_watch_sees_every_transaction_of_its_kinds_in_order(store: Store) -> None:
    with store.watch("task") as changes:
        await store.update(lambda tx: tx.create(service("s1", "web")))
        await store.update(lambda tx: tx.create(task("t1")))
        await store.update(lambda tx: tx.remove(tx.tasks.get("t1")))
        first = await changes.next()
        second = await changes.next()
    assert [(e.kind, e.object.id, e.index) for e in first + second] == [
        (StoreAction.KIND_CREATE, "t1", 2),
        (StoreAction.KIND_REMOVE, "t1", 3),
    ]


async def test_a_waiting_watcher_wakes_up(store: Store) -> None:
    with store.watch() as changes:
        waiting = asyncio.create_task(changes.next())
        await asyncio.sleep(0)
        await store.update(lambda tx: tx.create(task("t1")))
        assert [event.object.id for event in await waiting] == ["t1"]


async def test_a_watch_resumes_after_a_version_or_raises_compacted(store: Store) -> None:
    for number in range(5):
        await store.update(lambda tx, number=number: tx.create(task(f"t{number}")))
    with store.watch("task", after=3) as changes:
        assert [event.object.id for event in changes.drain()] == ["t3", "t4"]
    replaced = Store()
    replaced.restore(store.snapshot()(), index=5)
    with pytest.raises(Compacted):
        replaced.watch("task", after=4)


async def test_a_snapshot_restores_everything_and_ends_watches(store: Store) -> None:
    await store.update(lambda tx: tx.create(service("s1", "web")))
    await store.update(lambda tx: tx.create(task("t1", "s1")))
    write = store.snapshot()
    await store.update(lambda tx: tx.remove(tx.tasks.get("t1")))
    with store.watch() as changes:
        store.restore(write(), index=2)
        with pytest.raises(WatchClosed):
            await changes.next()
    assert store.tasks.by("service", "s1")[0].meta.version.index == 2
    assert store.services.by_name("web").id == "s1"


async def test_replicas_that_apply_the_same_entries_are_equal(store: Store) -> None:
    entries: list[bytes] = []

    class Recording:
        def __init__(self, inner: LocalProposer) -> None:
            self.inner = inner

        async def propose(self, data: bytes) -> object:
            entries.append(data)
            return await self.inner.propose(data)

    store.use(Recording(LocalProposer(store)))
    await store.update(lambda tx: tx.create(task("t1")))
    moved = Task()
    moved.CopyFrom(store.tasks.get("t1"))
    moved.status.state = TaskState.TASK_STATE_RUNNING
    await store.update(lambda tx: tx.update(moved))
    with pytest.raises(Conflict):
        await store.update(lambda tx: tx.update(moved))
    replica = Store()
    for index, entry in enumerate(entries, 1):
        replica.apply(index, entry)
    assert b"".join(replica.snapshot()()) == b"".join(store.snapshot()())


async def test_a_batch_splits_and_an_oversized_transaction_is_refused(store: Store) -> None:
    await store.batch([lambda tx, n=n: tx.create(task(f"t{n:03}")) for n in range(450)])
    assert len(store.tasks) == 450
    assert store.index == 3
    big = Config(id="c")
    big.spec.data = b"x" * 1_600_000
    with pytest.raises(TransactionTooLarge, match="at most 1,500,000"):
        await store.update(lambda tx: tx.create(big))


def test_task_index_keys_are_the_same_computed_together_or_per_index() -> None:
    kind = KINDS["task"]
    made = task("t1", "s1", "n1", 3)
    made.spec.networks.add(target="front")
    made.networks.add(network_id="back")
    made.spec.container.secrets.add(secret_id="x")
    made.spec.container.configs.add(config_id="y")
    for one in (made, task("t2"), Task(id="t3", service_id="global", node_id="n1")):
        assert kind.keys is not None
        assert list(map(set, kind.keys(one))) == [set(keys_of(one)) for keys_of in kind.indices.values()]


def test_retention_counts_events_and_not_transactions() -> None:
    hub = WatchHub(retained=10)
    for index in range(1, 6):
        things = [
            Event("task", StoreAction.KIND_CREATE, task(f"{index}-{n}"), None, index, Timestamp()) for n in range(4)
        ]
        hub.publish(things)
    assert [event.index for event in hub.open((), after=3).drain()] == [4] * 4 + [5] * 4
    with pytest.raises(Compacted, match="kept: after 3"):
        hub.open((), after=2)
    # The latest transaction is retained even if it exceeds the limit.
    hub.publish([Event("task", StoreAction.KIND_CREATE, task(str(n)), None, 6, Timestamp()) for n in range(50)])
    assert len(hub.open((), after=5).drain()) == 50


def test_retained_events_equal_the_published_events() -> None:
    hub, published = WatchHub(retained=900), []
    states: dict[str, Task] = {}
    for index in range(1, 400):
        events = []
        for name in (f"t{index % 7}", f"u{index}"):
            old = states.get(name)
            new = states[name] = task(name)
            new.slot, new.meta.version.index = index, index
            kind = StoreAction.KIND_CREATE if old is None else StoreAction.KIND_UPDATE
            events.append(Event("task", kind, new, old, index, Timestamp(seconds=index)))
        gone = states.pop(f"u{index}")
        events.append(Event("task", StoreAction.KIND_REMOVE, gone, gone, index, Timestamp(seconds=index)))
        published += events
        hub.publish(events)
    assert hub.open(("task", "node"), after=hub.complete_since).drain() == published[-900:]
    assert not hub.open(("node",), after=hub.complete_since).drain()
    assert [event for batch in hub.kept() for event in batch()] == published[-900:]
    # The packer forgets objects whose events are no longer retained.
    assert len(hub._packer._latest) <= 300 + 7


def test_past_events_of_two_objects_with_one_id_are_kept_apart() -> None:
    """A service and its revision history have the same id, and change in one transaction."""
    hub, published = WatchHub(), []
    for index in range(1, 300):
        objects = [Service(id="s", spec_version=Version(index=index)), ServiceHistory(id="s")]
        for one in objects:
            one.meta.version.index = index
        events = [Event(word_of(one), StoreAction.KIND_CREATE, one, None, index, Timestamp()) for one in objects]
        published += events
        hub.publish(events)
    assert hub.open((), after=0).drain() == published


def test_large_events_are_kept_only_up_to_a_size() -> None:
    hub, megabyte = WatchHub(), 1 << 20
    for index in range(1, 101):
        config = Config(id=str(index))
        config.spec.data = bytes(megabyte)
        hub.publish([Event("config", StoreAction.KIND_CREATE, config, None, index, Timestamp())], megabyte)
    kept = hub.open((), after=hub.complete_since).drain()
    assert 20 < len(kept) < 40
    assert [event.index for event in kept] == list(range(hub.complete_since + 1, 101))


async def test_a_stacks_run_may_exceed_the_limit_and_is_compressed() -> None:
    store, entries = Store(), []

    class Recording(LocalProposer):
        async def propose(self, data: bytes) -> object:
            entries.append(data)
            return await super().propose(data)

    Recording(store)
    await store.update(lambda tx: tx.create(Cluster(id="c", feature_level=14)))
    names = [f"shop_{number:060}" for number in range(30_000)]
    await store.update(lambda tx: tx.create(StackRun(id="r", pending_services=names)))
    assert (len(entries[-1]) < 1_500_000, store.stack_runs.get("r").pending_services) == (True, names)
    large = StackBatch(id="b", changes=[{"revision": os.urandom(8 << 20)}])
    await store.update(lambda tx: tx.create(large))
    assert max(map(len, entries)) < 1_500_000
    assert [batch.changes for batch in store.stack_batches] == [large.changes]

    # A follower restarts from a snapshot between two parts.
    first, second = Store(), Store()
    for index, entry in enumerate(entries[:-3], 1):
        first.apply(index, entry)
    assert isinstance(first.apply(len(entries), entries[-1]), Conflict)
    assert first.stack_batches.get("b") is None
    second.restore(first.snapshot()(), first.index)
    for index, entry in enumerate(entries[-3:], len(entries) - 2):
        assert second.apply(index, entry) is None
    assert second.hasher()() == store.hasher()()


async def test_a_refused_transaction_leaves_no_parts_and_an_applied_one_has_the_time_of_its_last_entry() -> None:
    times, seen = itertools.count(1), []
    store = Store(SimpleNamespace(now=lambda: next(times)))

    class Disturbed(LocalProposer):
        async def propose(self, data: bytes) -> object:
            outcome = await super().propose(data)
            seen.append(store.proposed_at)
            if len(seen) == 3:
                await store.update(lambda tx: tx.update(store.cluster))
            return outcome

    def change(tx: Transaction) -> None:
        tx.require(tx.cluster)
        tx.create(StackBatch(id="b", changes=[{"revision": os.urandom(8 << 20)}]))

    Disturbed(store)
    await store.update(lambda tx: tx.create(Cluster(id="c", feature_level=14)))
    await store.update(change)
    assert len(seen) > 20, "the first attempt was refused"
    assert [batch.id for batch in store.stack_batches] == ["b"]
    assert seen == sorted(seen)


def test_a_transaction_finds_its_writes_by_their_latest_keys(store: Store) -> None:
    def config(id: str, name: str, stack: str) -> Config:
        return Config(id=id, spec={"annotations": {"name": name, "labels": {"com.docker.stack.namespace": stack}}})

    def found() -> tuple[dict, list[str]]:
        by_stack = {stack: [one.id for one in tx.configs.by("stack", stack)] for stack in tx.configs.keys_in("stack")}
        return by_stack, [name for name in "abc" if tx.configs.by_name(name)]

    asyncio.run(store.update(lambda tx: tx.create(config("1", "a", "shop"))))
    tx = store.trial()
    tx.create(config("2", "b", "shop"))
    assert found() == ({"shop": ["1", "2"]}, ["a", "b"])
    tx.update(config("2", "c", "blog"))
    assert found() == ({"shop": ["1"], "blog": ["2"]}, ["a", "c"])
    tx.remove(tx.configs.get("1"))
    assert found() == ({"blog": ["2"]}, ["c"])
    tx.remove(tx.configs.get("2"))
    assert found() == ({}, [])
