"""The client of a large stack asks the managers whether they would accept it."""

import json
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
from grpc.aio import AioRpcError, Metadata

from flota.client.stacks.large.deploy import first_refusal
from flota.stacks.changes import deploy_changes
from flota.stacks.model import StackState
from flota.stacks.plan import plan
from tests.unit.stacks.helpers import stack

SHOP = "services: {web: {image: x, secrets: [key]}}\nsecrets: {key: {content: geheim}}"


async def answer(code: grpc.StatusCode | None, details: str = "") -> tuple[str, Any]:
    """Return the refusal text and the request sent for SHOP, when the managers respond with `code`."""
    asked = []

    async def check(request: Any) -> None:
        asked.append(request)
        if code is not None:
            names = json.dumps({"changed_kind": "service", "changed_name": "s_web"})
            raise AioRpcError(code, Metadata(), Metadata(("flota-names", names)), details)

    session: Any = SimpleNamespace(control=SimpleNamespace(CheckChanges=check))
    shop = stack(SHOP)
    refusal = await first_refusal(session, shop.name, deploy_changes(plan(shop, StackState()), shop), {})
    return "{} {}: {}".format(*refusal) if refusal else "", asked[0]


async def test_all_changes_are_checked_in_order_without_sending_secret_data() -> None:
    said, request = await answer(None)
    assert said == ""
    assert [change.WhichOneof("call") for change in request.changes] == [
        "create_network", "create_secret", "create_service",
    ]  # fmt: skip
    assert b"geheim" not in request.SerializeToString()


async def test_refusals_are_returned() -> None:
    why = "service s_web: port 80/tcp is already in use by service other, in ingress mode"
    assert (await answer(grpc.StatusCode.ALREADY_EXISTS, why))[0] == why
    why = "service s_web: the mode of service s_web cannot be changed: it is global"
    assert (await answer(grpc.StatusCode.UNIMPLEMENTED, why))[0] == why
    with pytest.raises(AioRpcError):
        await answer(grpc.StatusCode.UNAVAILABLE, "no leader")
