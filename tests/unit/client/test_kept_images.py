"""A deploy keeps a service's image if its timestamp is later than that of the node's image."""

import pytest

from flota.base.wall_time import wall_time_ns
from flota.client.images import image_pins
from flota.v1.local_pb2 import ResolveImageResponse
from flota.v1.specs_pb2 import ServiceSpec

HOUR = 3600 * 10**9


@pytest.mark.parametrize(
    ("running", "built", "is_kept"), [(-1, -2, True), (-2, -1, False), (5, 0, True), (5, 6, False), (5, 4, True)]
)
async def test_the_newer_image_is_kept_regardless_of_the_clients_clock(monkeypatch, running, built, is_kept):
    now, current = wall_time_ns(), ResolveImageResponse()
    current.named_at.FromNanoseconds(now + running * HOUR)

    async def resolve(session, request):
        return current

    monkeypatch.setattr(image_pins, "_resolve", resolve)
    found = image_pins._Pinned("app@sha256:2", named_at=now + built * HOUR)
    assert bool(await image_pins._why_kept(None, ServiceSpec(), "app@sha256:1", found, False)) == is_kept
