"""Watches rollouts, with a fallback for leaders before release 0.4.0, which do not store them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from flota.client.errors import status_of
from flota.client.watch import Selector, View, watch_until

if TYPE_CHECKING:
    from flota.client.session import Session


async def watch_with_rollouts(
    session: Session,
    selectors: Sequence[Selector],
    service_ids: Sequence[str],
    is_done: Callable[[View], bool],
    next_check: Callable[[], float | None],
) -> None:
    """Like `watch_until`, but also watch the rollouts of `service_ids` (all if empty), if the leader stores them."""
    try:
        await watch_until(session, [*selectors, Selector(kind="rollout", ids=service_ids)], is_done, next_check)
    except Exception as error:
        if status_of(error) != "INVALID_ARGUMENT":
            raise
        await watch_until(session, selectors, is_done, next_check)
