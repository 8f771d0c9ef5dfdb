"""Recovery for a node whose certificate is invalid and cannot be renewed by the managers."""

import asyncio
from collections.abc import Sequence
from time import monotonic

from flota.manager.ca.clocks import clock_at
from flota.node import certificate
from flota.node.certificate import OtherClock, is_good
from flota.node.node import Node


async def after_refusal(node: Node, managers: Sequence[str]) -> bool:
    """Diagnose a failed renewal. On a manager, sign a certificate locally, and return whether that succeeded."""
    identity = node.identity
    if identity is None or is_good(identity.certificate, certificate.now()):
        return False
    # Skip this node's own manager, which has the same clock.
    own = node.local_manager()
    node.other_clock = await _ask([address for address in managers if address != own])
    clock_is_wrong = node.other_clock is not None and is_good(identity.certificate, node.other_clock.now())
    if clock_is_wrong or not node.is_manager or node.signing_error:
        return False
    await node.manager.stop()
    try:
        return await node.sign_locally()
    finally:
        await node.manager.ensure_running(node.manager_config)


async def _ask(managers: Sequence[str]) -> OtherClock | None:
    """Read the clock of the first of `managers` that responds."""
    clocks = await asyncio.gather(*(asyncio.to_thread(clock_at, address) for address in managers))
    return next((OtherClock(a, time, monotonic()) for a, time in zip(managers, clocks, strict=True) if time), None)
