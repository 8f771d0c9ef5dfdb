"""An image that only lists the digests of another stack's layers does not get their files."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from flota.specs.images.image_ownership import BUILT_FOR, namespace_of
from flota.specs.images.image_references import ImageReference
from flota.worker.images.errors import BadImage
from flota.worker.images.peer_transfer.offers import Wanted
from flota.worker.images.store import ImageStore
from tests.cluster.images.registry import Registry
from tests.unit.worker.images.making import MadeImage, docker_save, parts, sha256, tar
from tests.unit.worker.images.nodes import ImageNodes, cluster

__all__ = ["cluster"]

pytestmark = pytest.mark.needs("root")

BASE, SOURCE = tar([("sh", b"shell")]), tar([("app.py", b"source of bank")])
BANK = MadeImage([BASE, SOURCE], {"Labels": {BUILT_FOR: "bank"}}, compression="gzip")
UNLABELLED = MadeImage([BASE, SOURCE], compression="gzip")


class Claiming(MadeImage):
    """An image with the configuration of `claimed`, but a different top layer."""

    def __init__(self, claimed: MadeImage) -> None:
        super().__init__([BASE, tar([("other", b"")])], compression="gzip")
        self._claimed = claimed

    @property
    def configuration(self) -> bytes:
        return self._claimed.configuration


async def load(store: ImageStore, image: MadeImage, name: str) -> None:
    await store.load(parts(docker_save([(image, [name])])))


@pytest.mark.parametrize(
    ("built", "name", "claimed"),
    [
        (BANK, "bank:1", UNLABELLED),
        (BANK, "bank:1", BANK),
        (UNLABELLED, f"{namespace_of('bank')}web:latest", MadeImage([BASE, SOURCE], {"Cmd": ["x"]})),
    ],
    ids=["without the label", "the same id", "built by 0.2.0"],
)
async def test_a_registry_or_archive_must_supply_the_content_of_private_layers(
    store: ImageStore, registry: Registry, built: MadeImage, name: str, claimed: MadeImage
) -> None:
    await load(store, built, name)
    registry.push(Claiming(claimed), "shop/claim:1")
    with pytest.raises(BadImage, match=f"layer {sha256(SOURCE)}: it is damaged"):
        await store.pull(f"{registry.address}/shop/claim:1")
    with pytest.raises(BadImage, match=f"layer {sha256(SOURCE)}: it is damaged"):
        await load(store, Claiming(claimed), "claim:1")
    assert [(list(one.references), list(one.digests)) for one in store.images()] == [([name], [])]


async def test_only_private_layers_are_fetched_again(store: ImageStore, registry: Registry) -> None:
    await load(store, MadeImage([BASE]), "base:1")
    await load(store, BANK, "bank:1")
    registry.push(UNLABELLED, "honest:1")
    lines: list[str] = []
    pulled = await store.pull(f"{registry.address}/honest:1", report=lambda progress: lines.append(progress.line))
    assert pulled.layers == (await store.find("bank:1")).layers
    assert [sum(line.endswith(end) for line in lines) for end in ("Already exists", "Download complete")] == [1, 1]


async def test_a_node_relays_private_layers_only_for_their_own_image(store: ImageStore) -> None:
    await load(store, BANK, "registry.example.com/bank:1")

    async def relayed(reference: str) -> str:
        return await store.shared.stored(Wanted(ImageReference.parse(reference), sha256(SOURCE), proven=True))

    assert await relayed(f"registry.example.com/bank@{BANK.id}") == sha256(SOURCE)
    assert await relayed("registry.example.com/bank:1") == sha256(SOURCE)
    assert await relayed(f"registry.example.com/shop@{UNLABELLED.digest}") == ""


async def test_a_pull_does_not_reuse_private_layers_of_a_copy_in_progress(
    cluster: ImageNodes, registry: Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    one, two = await cluster.node("n1", "127.0.0.11"), await cluster.node("n2", "127.0.0.12")
    top = tar([("top", b"")])
    built = MadeImage([BASE, SOURCE, top], {"Labels": {BUILT_FOR: "bank"}})
    await load(one, built, "bank:1")
    read, resume = one.shared.layer, asyncio.Event()

    async def layer(diff_id: str, offset: int) -> AsyncIterator[bytes]:
        if diff_id == sha256(top):
            await resume.wait()
        async for part in read(diff_id, offset):
            yield part

    monkeypatch.setattr(one.shared, "layer", layer)
    copying = asyncio.create_task(two.provide(f"bank:1@{built.id}"))
    async with asyncio.timeout(60):
        while not any(two.layers_directory.glob("*/app.py")):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    registry.push(Claiming(UNLABELLED), "shop/claim:1")
    try:
        with pytest.raises(BadImage, match=f"layer {sha256(SOURCE)}: it is damaged"):
            await two.pull(f"{registry.address}/shop/claim:1")
    finally:
        resume.set()
        assert (await copying).id == built.id
