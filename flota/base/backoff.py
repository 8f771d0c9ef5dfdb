"""Exponential backoff with jitter: the delay between attempts doubles up to a maximum."""

import random
from dataclasses import dataclass, field

# Past this exponent every delay is at its maximum, and a larger one would overflow a float.
_MAX_EXPONENT = 64


def doubled(initial: float, maximum: float, failures: int) -> float:
    """Return the delay after `failures` earlier failures, without jitter.

    This is for callers that store the failure count themselves, or that display the time of the next attempt.
    """
    return min(initial * 2.0 ** min(failures, _MAX_EXPONENT), maximum)


@dataclass
class Backoff:
    """The delays of one retry loop.

    Jitter shortens each delay by a random share of up to `jitter`, so that callers who failed together do not retry
    together, and `maximum` stays an upper bound. Code that runs in a simulation passes its seeded `rng`.
    """

    initial: float
    maximum: float
    jitter: float = 0.25
    rng: random.Random | None = None
    failures: int = field(default=0, init=False)

    def next_delay(self) -> float:
        """Count a failure, and return the seconds to wait before the next attempt."""
        delay = doubled(self.initial, self.maximum, self.failures)
        self.failures += 1
        return delay * (1 - self.jitter * (self.rng or random).random())

    def reset(self) -> None:
        """Start again at the initial delay, after a success."""
        self.failures = 0
