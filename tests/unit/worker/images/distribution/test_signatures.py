"""Tests which of an image's signatures are fetched from its registry."""

import json
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import pytest

from flota.specs.images.image_references import ImageReference
from flota.worker.images.distribution import signatures
from flota.worker.images.errors import BadImage
from tests.unit.worker.images.making import MANIFEST

NAME = ImageReference.parse("example.com/app")


def layer(size: int = 100, **changes: Any) -> dict[str, Any]:
    annotations = {"dev.cosignproject.cosign/signature": "abcd"}
    made = {"mediaType": signatures._KIND, "size": size, "digest": f"sha256:{size:064}", "annotations": annotations}
    return made | changes


def taken(*layers: object) -> list[int]:
    manifest = {"schemaVersion": 2, "mediaType": MANIFEST, "layers": layers}
    return [one["size"] for one in signatures._layers(json.dumps(manifest).encode(), NAME)]


def test_signatures_are_limited_in_size_and_number() -> None:
    assert taken(layer(64 << 10), layer((64 << 10) + 1)) == [64 << 10]
    assert taken(*map(layer, range(1, 30))) == [*range(1, 21)]


def test_other_layers_are_ignored_and_malformed_ones_are_refused() -> None:
    assert taken(layer(1, mediaType="application/json"), layer(2, annotations={}), layer(3)) == [3]
    for bad in ([1], [{}], [layer(size="many")]):
        with pytest.raises(BadImage, match=r"the signatures of example\.com/app are damaged"):
            taken(*bad)


async def test_a_payload_that_does_not_match_its_digest_is_refused() -> None:
    class Repository:
        async def manifest(self, name: ImageReference) -> bytes:
            return json.dumps({"layers": [layer()]}).encode()

        async def configuration(self, digest: str, limit: int) -> bytes:
            return b"another payload"

    registries = SimpleNamespace(repository=lambda *_: nullcontext(Repository()))
    with pytest.raises(BadImage, match=r"a signature of example\.com/app is damaged"):
        await signatures.signatures(registries, NAME, "")
