"""Derives the latency of recent requests from HAProxy's moving average. Pure.

HAProxy reports the plain mean of a backend's first 512 requests. After that, each request replaces 1/512 of the average
(`swrate_add_dynamic` in its freq_ctr.h). On a quiet route, the average itself shows a slow minute as a small rise that
lasts for hours.
"""

from flota.v1.tasks_pb2 import RouteStats

_WINDOW = 512
# HAProxy rounds the average to milliseconds.
_RESOLUTION = 0.001


def latency_between(old: RouteStats, new: RouteStats) -> float:
    """Return the mean latency of the requests between two readings, of which there must be at least one."""
    old_weight = min(old.requests, _WINDOW) / min(new.requests, _WINDOW)
    old_weight *= (1 - 1 / _WINDOW) ** max(0, new.requests - max(old.requests, _WINDOW))
    change = new.latency_seconds - old.latency_seconds
    # Amplifying the part of the change that may come from rounding would draw spikes.
    rounding = max(-_RESOLUTION, min(_RESOLUTION, change))
    return max(0.0, old.latency_seconds + rounding + (change - rounding) / (1 - old_weight))
