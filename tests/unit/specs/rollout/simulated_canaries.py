"""A canary's step under simulated requests.

Requests arrive at random during a five-minute step, and the canary gets a tenth of them. Latencies are heavy-tailed
(log-logistic: median 100 ms, 1 % over 1 s), and 1 % of the requests fail. Like the leader, the simulation calls flota's
own verdict function every ten seconds and at the end of the step.
"""

import math
from dataclasses import dataclass
from itertools import pairwise
from random import Random

from flota.specs.rollout import canaries
from flota.v1.releases_pb2 import CanaryConfig, Gate, RequestCounts

_STEP, _REPORT, _SHARE = 300, 10, 0.1


@dataclass(frozen=True)
class Version:
    """A version's error rate and its median latency in seconds."""

    errors: float = 0.01
    median: float = 0.1

    def bucket_shares(self) -> list[float]:
        edges = (2 ** (bucket / canaries.BUCKETS_PER_DOUBLING) / 1000 for bucket in range(1, canaries.MAX_BUCKET))
        below = [0.0, *(1 / (1 + (self.median / edge) ** 2) for edge in edges), 1.0]
        return [upper - lower for lower, upper in pairwise(below)]


CANARIES = {
    "identical": Version(),
    "1.5 times the latency": Version(median=0.15),
    "twice the latency": Version(median=0.2),
    "5 % more errors": Version(errors=0.06),
}


def rejected_share(canary: Version, rate: float, runs: int) -> float:
    """Return the fraction of `runs` seeded simulations that reject the canary, at `rate` total requests/s."""
    return sum(_is_rejected(canary, rate, Random(seed)) for seed in range(runs)) / runs


def _is_rejected(canary: Version, rate: float, rng: Random) -> bool:
    config, gate = CanaryConfig(), Gate()
    step = config.steps.add()
    step.duration.seconds = _STEP
    sides = [(gate.canary, canary, _SHARE), (gate.baseline, Version(), 1 - _SHARE)]
    shares = [version.bucket_shares() for _, version, _ in sides]
    for elapsed in range(_REPORT, _STEP + 1, _REPORT):
        for (total, version, share), buckets in zip(sides, shares, strict=True):
            report = _report(rng, version, buckets, rate * share * _REPORT)
            canaries.add(total, report, with_latency=elapsed > canaries.warm_up(step))
        if canaries.fault_of(gate, config, at_end=elapsed == _STEP):
            return True
    return False


def _report(rng: Random, version: Version, buckets: list[float], expected: float) -> RequestCounts:
    counts = {bucket: count for bucket, share in enumerate(buckets) if (count := _poisson(rng, expected * share))}
    requests = sum(counts.values())
    errors = min(requests, _poisson(rng, requests * version.errors))
    return RequestCounts(requests=requests, errors=errors, latencies=counts)


def _poisson(rng: Random, mean: float) -> int:
    if mean > 30:
        return max(0, round(rng.gauss(mean, math.sqrt(mean))))
    count, elapsed = 0, rng.expovariate(1)
    while elapsed < mean:
        count, elapsed = count + 1, elapsed + rng.expovariate(1)
    return count
