"""The store preserves unknown object kinds and ignores unknown actions that a newer release writes."""

import dataclasses

import pytest
from google.protobuf.message import Message

from flota.manager.store import Conflict, LocalProposer, Store, Transaction
from flota.manager.store.schema import KINDS
from flota.manager.store.unknown_kinds import closed, opened
from flota.rpc.errors import FailedPrecondition
from flota.specs.features import Feature
from flota.v1.objects_pb2 import Cluster, Config, Service
from flota.v1.store_pb2 import Object, ObjectHead, StoreAction, StoreTransaction

CREATE, UPDATE, REMOVE = StoreAction.KIND_CREATE, StoreAction.KIND_UPDATE, StoreAction.KIND_REMOVE
# Field 3 with the value "hello". The tests put it into an object of the unknown kind 49.
CONTENT = bytes([3 << 3 | 2, 5]) + b"hello"


def motto(id: str, version: int = 0, content: bytes = CONTENT) -> Object:
    head = ObjectHead(id=id)
    head.meta.version.index = version
    head.MergeFromString(content)
    return closed("#49", head)


def entry(kind: int, thing: Object) -> bytes:
    return StoreTransaction(actions=[StoreAction(kind=kind, object=thing)]).SerializeToString()  # type: ignore[arg-type]


def kept(store: Store) -> list[Message]:
    return [thing for table in store._unknown.values() for thing in table]


def test_an_object_of_an_unknown_kind_can_be_created_updated_and_removed() -> None:
    store = Store()
    assert store.apply(1, entry(CREATE, motto("a"))) is None
    assert isinstance(store.apply(2, entry(CREATE, motto("a"))), Conflict)
    assert isinstance(store.apply(3, entry(UPDATE, motto("a", 2))), Conflict)
    assert store.apply(4, entry(UPDATE, motto("a", 1, CONTENT.replace(b"hello", b"world")))) is None
    [thing] = kept(store)
    assert thing.SerializeToString().endswith(b"world")
    assert thing.meta.version.index == store.index == 4
    assert store.apply(5, entry(REMOVE, motto("a", 4, b""))) is None
    assert kept(store) == []


def test_snapshots_preserve_unknown_objects_byte_for_byte() -> None:
    store = Store()
    store.apply(1, entry(CREATE, motto("a")))
    store.apply(2, entry(CREATE, Object(config=Config(id="c"))))
    other = Store()
    other.restore(store.snapshot()(), 2)
    assert [thing.SerializeToString() for thing in kept(other)] == [thing.SerializeToString() for thing in kept(store)]
    assert b"".join(other.snapshot()()) == b"".join(store.snapshot()())
    assert other.apply(3, entry(UPDATE, motto("a", 1))) is None
    other.restore(Store().snapshot()(), 0)
    assert kept(other) == []


def test_an_unknown_objects_envelope_round_trips() -> None:
    envelope = motto("a" * 300)
    assert closed(*opened(envelope)) == envelope
    with pytest.raises(ValueError, match="without an object"):
        opened(Object())


def test_an_unknown_action_is_ignored() -> None:
    store = Store()
    service = Service(id="s")
    service.spec.annotations.name = "web"
    store.apply(1, entry(CREATE, Object(service=service)))
    touched = Service(id="s")
    touched.meta.version.index = 1
    assert store.apply(2, entry(99, Object(service=touched))) is None
    found = store.services.by_name("web")
    assert found is not None
    assert found.meta.version.index == 1


async def test_a_new_kind_is_written_once_all_managers_know_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(KINDS, "config", dataclasses.replace(KINDS["config"], feature=Feature(2, "a config")))
    store = Store()
    LocalProposer(store)
    await store.update(lambda tx: tx.create(Cluster(id="c", feature_level=1)))
    with pytest.raises(FailedPrecondition, match=r"a config needs flota 0.1.0 on all managers"):
        await store.update(lambda tx: tx.create(Config(id="x")))

    def rise(tx: Transaction) -> None:
        cluster = Cluster()
        cluster.CopyFrom(tx.clusters.get("c"))
        cluster.feature_level = 2
        tx.update(cluster)

    await store.update(rise)
    await store.update(lambda tx: tx.create(Config(id="x")))
    assert store.configs.get("x") is not None
