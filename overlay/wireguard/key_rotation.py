"""Rotates a node's WireGuard keys through the steps of desired/tunnel_keys.py, on the event loop.

A step that peers must learn about waits for them without a timeout. While no manager is reachable, a node therefore
keeps the keys that its peers have. It also keeps its key while another program uses the next key's port.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable

import structlog

from flota.base import conditions
from flota.base.wall_time import seconds_until, wall_time
from flota.overlay.desired.tunnel_keys import LIFE, SETTLE, OwnKeys
from flota.overlay.kernel.refused_changes import applying

_log = structlog.get_logger("overlay")

# Seconds between checks that all devices exist.
_POLL_INTERVAL = 5.0
# A VPN that pauses must find its port free again. The next key's port is therefore watched for this many seconds
# before that key is due. Once it was taken, it must stay free for the lifetime of a key.
_WATCH = 3600.0
_SUBJECT = "the key rotation of encrypted networks"


async def _never() -> bool:
    return False


class Rotation:
    """The rotation loop; start it with `run`. `life` and `settle` are in seconds.

    `change` applies new keys, and `repair` recreates missing devices. `known` says whether the other nodes have the
    newest key. Without `known`, only `advance` completes a rotation. `is_port_taken` concerns the next key's port,
    which is reported only while `is_in_use` says that the node has an encrypted network.
    """

    def __init__(
        self,
        current: Callable[[], OwnKeys],
        change: Callable[[OwnKeys], Awaitable[None]],
        repair: Callable[[], Awaitable[None]],
        known: Callable[[], Awaitable[bool]] = _never,
        is_port_taken: Callable[[], Awaitable[bool]] = _never,
        is_in_use: Callable[[], bool] = lambda: True,
        *,
        life: float = LIFE,
        settle: float = SETTLE,
    ) -> None:
        self._current = current
        self._change = change
        self._repair = repair
        self._known = known
        self._is_port_taken = is_port_taken
        self._is_in_use = is_in_use
        self._port_taken_at = -math.inf
        self._life = life
        # The shortest remaining lifetime that the newest key has had, in seconds.
        self._least_left = life
        self._settle = settle
        self._now = asyncio.Event()
        # Whether it was logged that a step waits for peers.
        self._logged_wait = False

    def advance(self) -> None:
        """Take the next step now: begin to replace the key, or continue without waiting for peers."""
        self._now.set()

    async def run(self) -> None:
        """Runs until cancelled."""
        while True:
            with applying("a new WireGuard key") as attempt:
                await self._step()
            if attempt.failed:
                await asyncio.sleep(_POLL_INTERVAL)

    async def _step(self) -> None:
        keys = self._current()
        if len(keys.keys) == 2:
            self._least_left = self._life
            # A step that a previous worker began is repeated, which only costs time.
            if await self._advanced_within(self._settle) or await self._known():
                self._logged_wait = False
                await self._change(keys.use() if keys.sending != keys.newest.generation else keys.forget())
            elif not self._logged_wait:
                self._logged_wait = True
                _log.info("WireGuard: the old key stays until managers and the other nodes have the new one")
            return
        left = seconds_until(keys.newest.made + self._life)
        self._least_left = min(self._least_left, left)
        # The lifetime grows when the clock is set back. Peers then refuse this key's initiations as replays.
        is_due = not 0 < left <= self._least_left + _POLL_INTERVAL
        if (is_due or left < _WATCH) and await self._is_port_avoided(keys.next_port):
            await asyncio.sleep(_POLL_INTERVAL)
        elif is_due or await self._advanced_within(min(left, _POLL_INTERVAL)):
            await self._change(keys.announce(wall_time()))
            return
        await self._repair()

    async def _is_port_avoided(self, port: int) -> bool:
        now = asyncio.get_running_loop().time()
        if await self._is_port_taken():
            self._port_taken_at = now
        is_avoided = now - self._port_taken_at < self._life
        if is_avoided and self._is_in_use():
            cause = (
                f"another program uses UDP {port}, so the present key stays; "
                "give that program another port, and restart flota"
            )
            conditions.report(conditions.Code.COMPONENT_FAILING, _SUBJECT, cause, after=0)
        else:
            conditions.clear(conditions.Code.COMPONENT_FAILING, _SUBJECT)
        return is_avoided

    async def _advanced_within(self, seconds: float) -> bool:
        """Wait up to `seconds`, and return whether `advance` was called."""
        try:
            async with asyncio.timeout(seconds):
                await self._now.wait()
        except TimeoutError:
            return False
        self._now.clear()
        return True
