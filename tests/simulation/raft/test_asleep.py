"""A leader that was paused while another one led must not answer from its stale state."""

import asyncio
from collections.abc import Awaitable, Iterable
from pathlib import Path

import pytest

from flota.manager.raft.interface import MembershipRefused, NotLeader
from flota.manager.store import Store, Transaction
from flota.manager.store.schema import wrap
from flota.rpc.errors import AlreadyExists, NotFound
from flota.v1.objects_pb2 import Config
from flota.v1.raft_pb2 import RaftMessage
from flota.v1.store_pb2 import StoreSnapshot
from tests.simulation.raft.driven import DrivenWorld, live
from tests.simulation.raft.members import Watched


class Sleep:
    """A node whose process is stopped: it does nothing, and what is sent to it waits."""

    def __init__(self, node: Watched) -> None:
        self._node, self._missed = node, list[RaftMessage]()
        node.receive = self._keep  # type: ignore[method-assign]
        node.raft.tick = lambda: None  # type: ignore[method-assign]

    def _keep(self, messages: Iterable[RaftMessage]) -> None:
        self._missed += messages

    async def end_with(self, question: Awaitable[object]) -> object:
        """Resume with a request, then deliver the missed messages. Returns the answer or the error."""
        del self._node.receive, self._node.raft.tick
        assert self._node.is_leader, "it must not know better yet"
        answer = asyncio.ensure_future(question)
        await asyncio.sleep(0)
        self._node.receive(self._missed)
        return (await asyncio.gather(answer, return_exceptions=True))[0]


def config(id: str, value: str = "") -> Config:
    made = Config(id=id)
    made.spec.annotations.name = id
    made.spec.annotations.labels["v"] = value
    return made


def begun_store() -> Store:
    """A store that is not empty, because a group starts from a snapshot."""
    store = Store()
    store.restore([StoreSnapshot(objects=[wrap(config("first"))]).SerializeToString()])
    return store


def relabelled(tx: Transaction, id: str, value: str) -> None:
    changed = Config()
    changed.CopyFrom(tx.configs.get(id))
    changed.spec.annotations.labels["v"] = value
    tx.update(changed)


def create_gone(tx: Transaction) -> None:
    if tx.configs.by_name("gone") is not None:
        raise AlreadyExists("gone")
    tx.create(config("gone"))


def remove_made(tx: Transaction) -> None:
    if (found := tx.configs.by_name("made")) is None:
        raise NotFound("made")
    tx.remove(found)


def set_to_one(tx: Transaction) -> None:
    if tx.configs.get("x").spec.annotations.labels["v"] != "1":
        relabelled(tx, "x", "1")


def test_a_paused_leader_does_not_answer_from_stale_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.simulation.raft.driven.State", begun_store)
    world = DrivenWorld(0, tmp_path)

    async def led_by_another(old: Watched) -> Watched:
        async with asyncio.timeout(10):
            while (leader := world.leader()) in (None, old):  # noqa: ASYNC110 - several nodes
                await asyncio.sleep(0.05)
        assert leader is not None
        return leader

    async def story() -> None:
        await world.found()
        for name, node in world.nodes.items():
            world.states[name].use(node)  # type: ignore[attr-defined]

        def store_of(node: Watched) -> Store:
            store = world.states[node.member.node_id]
            assert isinstance(store, Store)
            return store

        async def asks(node: Watched) -> str:
            await store_of(node).catch_up()
            return store_of(node).configs.get("x").spec.annotations.labels["v"]

        for turn, question in enumerate((create_gone, remove_made, set_to_one, None)):
            old = world.leader()
            assert old is not None
            for id in ("gone", "x", "made"):
                store = store_of(old)
                await store.update(lambda tx, id=id: [tx.remove(one) for one in [tx.configs.get(id)] if one])
                if id != "made":
                    await store.update(lambda tx, id=id: tx.create(config(id, "1")))
            await asyncio.sleep(1)
            sleep = Sleep(old)
            store = store_of(await led_by_another(old))
            await store.update(lambda tx: tx.remove(tx.configs.get("gone")))
            await store.update(lambda tx: tx.create(config("made")))
            await store.update(lambda tx: relabelled(tx, "x", "2"))
            if question is None:
                assert await sleep.end_with(asks(old)) == "2"
            else:
                answer = await sleep.end_with(store_of(old).update(question))
                assert isinstance(answer, NotLeader), f"{question.__name__} in turn {turn}: {answer!r}"
        for node in list(world.nodes.values()):
            await node.crash()

    live(world, story, monkeypatch)


def test_a_paused_leader_does_not_answer_from_stale_membership(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    world = DrivenWorld(1, tmp_path)

    async def story() -> None:
        await world.found()
        for turn in ("removal of who joined", "refusal"):
            old = world.leader()
            assert old is not None
            await asyncio.sleep(1)
            sleep = Sleep(old)
            async with asyncio.timeout(10):
                while (leader := world.leader()) in (None, old):  # noqa: ASYNC110 - several nodes
                    await asyncio.sleep(0.05)
            assert leader is not None
            await world.start(turn, join=leader.member.node_id)
            await world.nodes[turn].wait_until_voter()
            answer = await sleep.end_with(old.changes.remove(turn))
            assert isinstance(answer, NotLeader), f"{turn}: {answer!r}"
            assert not isinstance(answer, MembershipRefused)
        for node in list(world.nodes.values()):
            await node.crash()

    live(world, story, monkeypatch)
