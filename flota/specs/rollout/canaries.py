"""Compares a canary's error rate and latency with those of the old version over the same period. Pure.

A canary is worse only if the difference is both larger than allowed and statistically significant. `python -m
bench.routes.canaries` measures how often that verdict is wrong.

Both statistical tests return a z-score, which is approximately standard normal if both versions behave the same. A
larger score means that the first sample is worse.
"""

import math
from collections.abc import Mapping

from flota.v1.releases_pb2 import CanaryConfig, Gate, RequestCounts

MIN_REQUESTS, MAX_ERRORS, MAX_LATENCY = 100, 1.0, 2.0
# The histogram in RequestCounts.latencies: buckets per doubling of latency, and the highest bucket (over an hour).
BUCKETS_PER_DOUBLING, MAX_BUCKET = 8, 180
# The z-score that counts as significant. Checks during a step are repeated many times, so they use a higher threshold.
_SIGNIFICANT_AT_END, _SIGNIFICANT_EARLY = 2.9, 4.0
_MIN_ERRORS_AT_END, _MIN_ERRORS_EARLY = 3, 5
# Latency differences below this many seconds are ignored, whatever the factor.
_NOTICEABLE = 0.05
# Before the end of a step, latency is judged only with this many times the minimum number of requests.
_EARLY_REQUESTS_FACTOR = 10
# A request is slow if it exceeds the old version's _TAIL quantile times the allowed factor. The canary's share of slow
# requests may exceed the old version's by _MAX_EXTRA_IN_TAIL.
_TAIL, _MAX_EXTRA_IN_TAIL = 0.95, 0.05
# Latency is ignored while the canary's caches warm up. The warm-up is the first _WARM_UP_SHARE of a step, and lasts at
# most _MAX_WARM_UP seconds.
_WARM_UP_SHARE, _MAX_WARM_UP = 0.2, 30.0


def min_requests(config: CanaryConfig) -> int:
    """The minimum number of requests needed to judge a step."""
    return config.min_requests if config.HasField("min_requests") else MIN_REQUESTS


def warm_up(step: CanaryConfig.Step) -> float:
    """Seconds at the start of the step whose latencies are not counted."""
    return min(step.duration.ToNanoseconds() / 1e9 * _WARM_UP_SHARE or math.inf, _MAX_WARM_UP)


def fault_of(gate: Gate, config: CanaryConfig, *, at_end: bool) -> str:
    """Describe how the canary exceeds its error or latency limit. Empty if it is within both."""
    new, old = gate.canary, gate.baseline
    significant = _SIGNIFICANT_AT_END if at_end else _SIGNIFICANT_EARLY
    allowed = (config.max_errors if config.HasField("max_errors") else MAX_ERRORS) / 100
    if (
        new.errors >= (_MIN_ERRORS_AT_END if at_end else _MIN_ERRORS_EARLY)
        and _error_share(new) - _error_share(old) > allowed
        and _g_test(new.errors, new.requests, old.errors, old.requests or new.requests) >= significant
    ):
        return f"{_errors(gate)} in {new.requests:,} requests"
    factor = config.max_latency if config.HasField("max_latency") else MAX_LATENCY
    needed = min_requests(config) * (1 if at_end else _EARLY_REQUESTS_FACTOR)
    if not factor or new.requests < needed or not (new.requests and old.requests):
        return ""
    slow = _slowness(gate, factor, significant, at_end)
    return f"{slow} in {new.requests:,} requests{_unknown_distance(new)}" if slow else ""


def comparison(gate: Gate) -> str:
    """A human-readable summary of the current step's error rates and latencies."""
    if not gate.canary.requests:
        return "no requests"
    return f"{_errors(gate)}, {_latencies(gate)} in {gate.canary.requests:,} requests{_unknown_distance(gate.canary)}"


def add(total: RequestCounts, more: RequestCounts, *, with_latency: bool = True) -> None:
    """Add `more` to `total`.

    If `more` has no histogram, its latency is added even without `with_latency`, because the mean latency is computed
    over all requests.
    """
    total.requests += more.requests
    total.errors += more.errors
    if with_latency or not more.latencies:
        total.seconds += more.seconds
        total.of_unknown_distance += more.of_unknown_distance
        for bucket, count in more.latencies.items():
            total.latencies[min(bucket, MAX_BUCKET)] += count


def _slowness(gate: Gate, factor: float, significant: float, at_end: bool) -> str:
    new, old = dict(gate.canary.latencies), dict(gate.baseline.latencies)
    if not (any(new.values()) and any(old.values())):
        return ""
    if _quantile(new, 0.5) > _limit(_quantile(old, 0.5), math.sqrt(factor)) and _mann_whitney(new, old) >= significant:
        # The canary is clearly slower, so compare it with the limit: the old latencies times `factor`. At the end of a
        # step, the canary fails unless it is significantly below the limit. During the step, it fails only if it is
        # significantly above the limit.
        shift = round(BUCKETS_PER_DOUBLING * math.log2(factor))
        at_limit = {bucket + shift: count for bucket, count in old.items()}
        if _mann_whitney(new, at_limit) >= (-significant if at_end else significant):
            return _latencies(gate)
    slow = _limit(_quantile(old, _TAIL), factor)
    (hits, total), (old_hits, old_total) = (_beyond(counts, slow) for counts in (new, old))
    extra = hits / total - old_hits / old_total
    if extra > _MAX_EXTRA_IN_TAIL and _g_test(hits, total, old_hits, old_total) >= significant:
        return f"latency over {1000 * slow:,.0f} ms: {_percent(hits / total)} against {_percent(old_hits / old_total)}"
    return ""


def _unknown_distance(counts: RequestCounts) -> str:
    """A remark if enough latencies to decide a verdict include a distance that could not be measured."""
    if counts.of_unknown_distance <= _MAX_EXTRA_IN_TAIL * sum(counts.latencies.values()):
        return ""
    return " (the latency includes the way to a canary that answers no ping)"


def _limit(latency: float, factor: float) -> float:
    return max(latency * factor, latency + _NOTICEABLE)


def _seconds(bucket: int) -> float:
    """The latency in the middle of a bucket."""
    return math.pow(2, (bucket + 0.5) / BUCKETS_PER_DOUBLING) / 1000


def _quantile(histogram: Mapping[int, int], share: float) -> float:
    left = share * sum(histogram.values())
    for bucket in sorted(histogram):
        if (left := left - histogram[bucket]) <= 0:
            return _seconds(bucket)
    return 0.0


def _beyond(histogram: Mapping[int, int], limit: float) -> tuple[int, int]:
    """Return the number of requests that took longer than `limit`, and the total number of requests."""
    return sum(count for bucket, count in histogram.items() if _seconds(bucket) > limit), sum(histogram.values())


def _error_share(counts: RequestCounts) -> float:
    return counts.errors / counts.requests if counts.requests else 0.0


def _percent(share: float) -> str:
    return f"{100 * share:.1f}".removesuffix(".0") + " %"


def _errors(gate: Gate) -> str:
    return f"5xx: {_percent(_error_share(gate.canary))} against {_percent(_error_share(gate.baseline))}"


def _latencies(gate: Gate) -> str:
    new, old = (_quantile(counts.latencies, 0.5) for counts in (gate.canary, gate.baseline))
    return f"latency: {1000 * new:,.0f} ms against {1000 * old:,.0f} ms"


def _g_test(hits: int, total: int, other_hits: int, other_total: int) -> float:
    """Compare two rates by the likelihood-ratio test (G-test), which is more exact than the z-test for rare events."""
    pooled = (hits + other_hits) / (total + other_total)
    cells = [
        cell
        for count, size in ((hits, total), (other_hits, other_total))
        for cell in ((count, size * pooled), (size - count, size * (1 - pooled)))
    ]
    statistic = 2 * sum(observed * math.log(observed / expected) for observed, expected in cells if observed)
    return math.copysign(math.sqrt(max(statistic, 0.0)), hits / total - other_hits / other_total)


def _mann_whitney(counts: Mapping[int, int], other_counts: Mapping[int, int]) -> float:
    """Compare two non-empty histograms by the Mann-Whitney U test, corrected for ties.

    The test uses only ranks, so a few extreme values do not sway it.
    """
    size, other_size = sum(counts.values()), sum(other_counts.values())
    total = size + other_size
    u, others_below, ties = 0.0, 0, 0
    for bucket in sorted({*counts, *other_counts}):
        count, other_count = counts.get(bucket, 0), other_counts.get(bucket, 0)
        u += count * (others_below + other_count / 2)
        others_below += other_count
        ties += (count + other_count) ** 3 - (count + other_count)
    variance = size * other_size / 12 * (total + 1 - ties / (total * (total - 1)))
    return (u - size * other_size / 2) / math.sqrt(variance) if variance > 0 else 0.0
