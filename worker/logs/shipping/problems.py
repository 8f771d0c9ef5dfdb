"""Reports waiting and dropped lines, as node conditions and metrics. Call it from the shipping thread."""

import structlog

from flota.base import conditions
from flota.base.conditions import RETRY_TTL, Code
from flota.worker import metrics
from flota.worker.logs.shipping.log_config import Order

_log = structlog.get_logger("logs")
# Seconds for which dropped lines stay a problem after the last drop.
_DROPPED_TTL = 60.0
# The same for a failed attempt, besides Loki's timeout. It must exceed one attempt plus the backoff after it.
_OUTAGE_TTL = 90.0


class Outages:
    """The unreachable collectors. Those of one driver share a condition, which ends with the last outage."""

    def __init__(self) -> None:
        self._by_driver: dict[str, set[tuple[str, ...]]] = {}

    def report(self, order: Order, reason: str) -> None:
        """Record a failed attempt to reach the collector."""
        unreachable = self._by_driver.setdefault(order.driver, set())
        unreachable.add(order.destination)
        metrics.LOGS_HELD_UP.labels(order.driver).set(len(unreachable))
        conditions.report(Code.LOGS_NOT_SHIPPED, order.driver, reason, ttl=_OUTAGE_TTL + order.loki_timeout)

    def clear(self, order: Order) -> None:
        """End the collector's outage, if it has one."""
        unreachable = self._by_driver.get(order.driver, set())
        if order.destination not in unreachable:
            return
        unreachable.remove(order.destination)
        metrics.LOGS_HELD_UP.labels(order.driver).set(len(unreachable))
        if not unreachable:
            conditions.clear(Code.LOGS_NOT_SHIPPED, order.driver)


def report_dropped(order: Order, count: int, reason: str) -> None:
    """Record lines that will not be sent again."""
    metrics.LOGS_DROPPED.labels(order.driver).inc(count)
    _report_loss(order, reason, lines=count)


def report_gap(order: Order) -> None:
    """Record that rotation has deleted unsent files. The number of their lines is unknown."""
    metrics.LOGS_LOST.labels(order.driver).inc()
    _report_loss(order, "log files were deleted before the collector had them")


def report_unreadable(order: Order, error: OSError) -> None:
    """Record that a log cannot be read. Its lines wait, and its next change causes another attempt."""
    _log.warning("cannot read a log for its collector", container=order.container_name, error=str(error))
    conditions.report(Code.COMPONENT_FAILING, "log shipping", str(error), ttl=RETRY_TTL)


def _report_loss(order: Order, reason: str, **fields: int) -> None:
    _log.warning("dropped lines for a log collector", container=order.container_name, reason=reason, **fields)
    conditions.report(Code.LOGS_DROPPED, order.service_name or order.container_name, reason, after=0, ttl=_DROPPED_TTL)
