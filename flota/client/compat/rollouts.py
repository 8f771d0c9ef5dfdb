"""Watches rollouts, with a fallback for leaders before release 0.4.0, which do not store them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from flota.client.errors import status_of
from flota.client.watch import Selector, View, watch_until
from flota.specs.rollout import status, updates

if TYPE_CHECKING:
    from flota.client.session import Session
    from flota.specs.services.convergence import Convergence
    from flota.v1.rollouts_pb2 import Rollout


def stored_or_evaluated(stored: Rollout | None, convergence: Convergence, now: float) -> Rollout:
    """Return the leader's rollout. If it has none, evaluate the objects in `convergence` as a leader would."""
    service = convergence.service
    if stored is not None and not _is_incomplete(stored, convergence):
        return stored
    return status.evaluate(service, convergence.tasks.values(), convergence.nodes, convergence.stored, now).rollout


def _is_incomplete(stored: Rollout, convergence: Convergence) -> bool:
    """Whether the rollout lacks `apart_from_update`, because a leader of release 0.4.0 has stored it."""
    needs_it = status.is_about(stored, convergence.service) and updates.is_unsuccessful(convergence.service)
    return needs_it and not stored.HasField("apart_from_update")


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
