"""The two statistical tests that compare a canary with the old version. Pure.

Each returns a z-score, which is approximately standard normal if both versions behave the same. A larger score means
that the first sample is worse.
"""

import math
from collections.abc import Mapping


def proportions(hits: int, total: int, other_hits: int, other_total: int) -> float:
    """Compare two rates by the likelihood-ratio test (G-test), which is more exact than the z-test for rare events."""
    pooled = (hits + other_hits) / (total + other_total)
    cells = [
        cell
        for count, size in ((hits, total), (other_hits, other_total))
        for cell in ((count, size * pooled), (size - count, size * (1 - pooled)))
    ]
    statistic = 2 * sum(observed * math.log(observed / expected) for observed, expected in cells if observed)
    return math.copysign(math.sqrt(max(statistic, 0.0)), hits / total - other_hits / other_total)


def mann_whitney(counts: Mapping[int, int], other_counts: Mapping[int, int]) -> float:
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
