"""A node holds a service's connections for a limited time, whatever the managers repeat."""

import asyncio
from random import Random

import pytest

from flota.overlay.desired.assignments import Model
from flota.overlay.desired.virtual_addresses import HELD, Do, change, wanted
from flota.overlay.probing.liveness.hold_limit import HOLD_TIMEOUT, HoldLimit
from flota.v1.dispatcher_pb2 import AssignmentChange, NetworkService
from tests.unit.worker.node import virtual


@virtual
async def test_each_outage_is_held_until_the_timeout() -> None:
    model = Model()
    limit = HoldLimit(model.apply)

    def assign(holds: bool) -> None:
        service = NetworkService(network_id="n", service_id="s", virtual_ip="10.0.0.2/24", holds_connections=holds)
        limit.apply([AssignmentChange(service=service)], True)

    def is_held() -> bool:
        return wanted(model.services("n"), []) == {"10.0.0.2": HELD}

    assign(True)
    await asyncio.sleep(10)
    for _ in range(2):
        assign(False)
        assign(True)
        await asyncio.sleep(HOLD_TIMEOUT - 1)
        assign(True)
        assert is_held()
        await asyncio.sleep(2)
        assert not is_held()
        assign(True)
        assert not is_held()


def test_a_held_address_gives_up_its_named_map() -> None:
    loaded = {"10.0.0.2": ("10.0.0.3",)}
    commands, rows = change(loaded, {"10.0.0.2": HELD}, loaded, Random(1))
    assert ([command.do for command in commands], rows) == ([Do.HOLD, Do.REMOVE_ROW], {})


@pytest.mark.parametrize("end", ["ready", "removed", "closed", ""])
@virtual
async def test_only_a_service_that_is_still_held_is_released(end) -> None:
    passed = []
    limit = HoldLimit(lambda changes, complete: passed.extend(changes))
    limit.apply([AssignmentChange(service={"service_id": "s", "holds_connections": True})], False)
    limit.apply([AssignmentChange(service={"service_id": "s" if end == "ready" else "other"})], end == "removed")
    if end == "closed":
        limit.close()
    await asyncio.sleep(HOLD_TIMEOUT + 1)
    assert passed[2:] == ([] if end else [AssignmentChange(service={"service_id": "s"})])
