"""Compares the requests that a canary answered with the old version's, over the same time. Pure."""

import math

from flota.v1.releases_pb2 import CanaryConfig, Gate, RequestCounts

MIN_REQUESTS, MAX_ERRORS, MAX_LATENCY = 100, 1.0, 2.0
# Fewest errors, and standard deviations by which they must stand out. A step is looked at again and again while it
# runs, so chance would pass the bar for its end sooner or later.
_EVIDENCE_AT_END, _EVIDENCE_MEANWHILE = (3, 2.5), (5, 4.0)
# A smaller difference in seconds is noise, whatever the factor: the front door counts whole milliseconds.
_NOTICEABLE = 0.05
# Before a step's end latency is judged only on this many times the least number of requests: caches are cold at first.
_WARM = 10


def min_requests(config: CanaryConfig) -> int:
    """Requests that a step needs for a verdict."""
    return config.min_requests if config.HasField("min_requests") else MIN_REQUESTS


def fault_of(gate: Gate, config: CanaryConfig, *, at_end: bool) -> str:
    """In what the canary is worse than allowed, for people; empty if in nothing."""
    new, old = gate.canary, gate.baseline
    allowed = (config.max_errors if config.HasField("max_errors") else MAX_ERRORS) / 100
    errors, deviations = _EVIDENCE_AT_END if at_end else _EVIDENCE_MEANWHILE
    if new.errors >= errors and _deviations(new, old, allowed) >= deviations:
        return f"{_errors(gate)} in {new.requests:,} requests"
    factor = config.max_latency if config.HasField("max_latency") else MAX_LATENCY
    is_known = min(new.requests, old.requests) > 0 and new.requests >= min_requests(config) * (1 if at_end else _WARM)
    if factor and is_known and _latency(new) > max(_latency(old) * factor, _latency(old) + _NOTICEABLE):
        return f"{_latencies(gate)} in {new.requests:,} requests"
    return ""


def comparison(gate: Gate) -> str:
    """The figures of the present step, for people."""
    if not gate.canary.requests:
        return "no requests"
    return f"{_errors(gate)}, {_latencies(gate)} in {gate.canary.requests:,} requests"


def add(total: RequestCounts, more: RequestCounts) -> None:
    """Add to `total`."""
    total.requests += more.requests
    total.errors += more.errors
    total.seconds += more.seconds


def _deviations(new: RequestCounts, old: RequestCounts, allowed: float) -> float:
    """How far the canary's errors stand out (two-proportion z-test); 0 if they are within what is allowed."""
    excess = _error_share(new) - _error_share(old)
    if excess <= allowed:
        return 0.0
    others = old.requests or new.requests
    pooled = (new.errors + old.errors) / (new.requests + others)
    return excess / math.sqrt(pooled * (1 - pooled) * (1 / new.requests + 1 / others))


def _error_share(counts: RequestCounts) -> float:
    return counts.errors / counts.requests if counts.requests else 0.0


def _latency(counts: RequestCounts) -> float:
    return counts.seconds / counts.requests if counts.requests else 0.0


def _errors(gate: Gate) -> str:
    new, old = (f"{100 * _error_share(one):.1f}".removesuffix(".0") for one in (gate.canary, gate.baseline))
    return f"5xx: {new} % against {old} %"


def _latencies(gate: Gate) -> str:
    return f"latency: {1000 * _latency(gate.canary):,.0f} ms against {1000 * _latency(gate.baseline):,.0f} ms"
