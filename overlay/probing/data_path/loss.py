"""Decides from the results of consecutive probes whether a path loses traffic. Pure.

One lost probe only makes a path suspect. The path counts as lossy if nearly all of the following bursts lose a packet
too. Short outages during a restart or an update, and occasional loss on a WAN link, are therefore not reported.
Short bursts rarely reveal a loss of a few percent. Such loss is measured with packet trains: long series of small
probes.
"""

from collections import deque
from statistics import median
from typing import NamedTuple

# A path is lossy once _BAD_BURSTS of the last _WINDOW bursts have lost a packet.
_WINDOW, _BAD_BURSTS = 6, 5
# A path has recovered after this many consecutive bursts without loss.
_CLEAN_BURSTS = 3
# A train has TRAIN_SIZE probes, and is bad if it loses at least _MIN_LOST. The loss is steady once _BAD_TRAINS of the
# last _TRAINS trains are bad.
TRAIN_SIZE, _MIN_LOST, _TRAINS, _BAD_TRAINS = 120, 2, 8, 7


class Burst(NamedTuple):
    """The result of probes that were sent together.

    `small_passes` says whether an accompanying small probe was answered, and is None if none was sent.
    """

    sent: int
    lost: int
    small_passes: bool | None = False


class LossHistory:
    """The last bursts on one suspect path."""

    def __init__(self) -> None:
        self._bursts: deque[Burst] = deque(maxlen=_WINDOW)
        self._clean_in_a_row = 0
        self.is_lossy = False

    def record(self, burst: Burst) -> None:
        self._bursts.append(burst)
        self._clean_in_a_row = 0 if burst.lost else self._clean_in_a_row + 1
        if burst.lost and sum(1 for one in self._bursts if one.lost) >= _BAD_BURSTS:
            self.is_lossy = True

    @property
    def has_recovered(self) -> bool:
        return self._clean_in_a_row >= _CLEAN_BURSTS

    @property
    def loses_only_large_packets(self) -> bool:
        """Whether the loss looks like an MTU problem."""
        bad = [one for one in self._bursts if one.lost and one.small_passes is not None]
        return bool(bad) and all(one.small_passes and one.lost == one.sent for one in bad)

    def share(self) -> str:
        """The lost share of the probes, for a message: "all" or "about 30 %"."""
        sent, lost = sum(one.sent for one in self._bursts), sum(one.lost for one in self._bursts)
        return "all" if lost == sent else f"about {min(90, max(10, round(10 * lost / sent) * 10))} %"

    def lost_probes(self, version: int) -> str:
        """Describe the loss. Mentions IPv6 only for a total loss, because a random loss may hit an IPv6 probe first."""
        share = self.share()
        return f"{share} of the {'IPv6 ' if version == 6 and share == 'all' else ''}probes"


class SteadyLoss:
    """The loss counts of the latest probe trains on one suspect path."""

    def __init__(self) -> None:
        self._lost: deque[int] = deque(maxlen=_TRAINS)
        self.is_lossy = False

    def record(self, lost: int) -> None:
        self._lost.append(lost)
        is_steady = sum(one >= _MIN_LOST for one in self._lost) >= _BAD_TRAINS and self.percent >= 2
        self.is_lossy = (self.is_lossy or is_steady) and not self.has_recovered

    @property
    def has_recovered(self) -> bool:
        last = list(self._lost)[-_CLEAN_BURSTS:]
        # A path that is already reported as lossy has a stricter threshold, so that its condition does not flap.
        return sum(last) < _MIN_LOST if self.is_lossy else max(last, default=0) < _MIN_LOST

    @property
    def percent(self) -> int:
        return round(100 * median(self._lost) / TRAIN_SIZE)


class PathResult(NamedTuple):
    """The results of one round of probes to a task, by probe type."""

    large: Burst
    small: Burst
    tcp: Burst

    @property
    def has_loss(self) -> bool:
        return any(one.lost for one in self)


class PathHistory:
    """The results on one suspect path. `large` and `tcp` are None while those probes pass."""

    def __init__(self) -> None:
        self.large: LossHistory | None = None
        self.tcp: LossHistory | None = None
        self.steady = SteadyLoss()
        self._rounds = 0

    def record(self, result: PathResult) -> None:
        self._rounds += 1
        self.large, self.tcp = _continued(self.large, result.large), _continued(self.tcp, result.tcp)
        if result.small.sent == TRAIN_SIZE:
            self.steady.record(result.small.lost)
        else:
            self.steady = SteadyLoss()

    @property
    def is_broken(self) -> bool:
        return any(one is not None and one.is_lossy for one in (self.large, self.tcp))

    @property
    def is_lossy(self) -> bool:
        return self.is_broken or self.steady.is_lossy

    @property
    def affects_balancers(self) -> bool:
        """Whether the loss on this path is high enough to explain lost load balancer probes."""
        return bool(self.large or self.tcp) or self.steady.is_lossy

    @property
    def has_recovered(self) -> bool:
        return self._rounds >= _CLEAN_BURSTS and not (self.large or self.tcp) and self.steady.has_recovered

    def describe(self, version: int, size: int) -> str:
        """Describe the loss of a lossy path, whose large probes have this IP version and size."""
        if self.large is not None and self.large.is_lossy:
            if self.large.loses_only_large_packets:
                return f"packets of {size} bytes are lost and small ones pass (MTU)"
            return f"{self.large.lost_probes(version)} are lost"
        if not self.is_broken:
            return f"about {max(1, self.steady.percent)} % of the probes are lost"
        hint = "" if self.large else " and ICMP passes (checksum offload: try ethtool -K INTERFACE tx off)"
        return f"TCP probes are lost{hint}"


def _continued(history: LossHistory | None, burst: Burst) -> LossHistory | None:
    if history is None and not burst.lost:
        return None
    history = history or LossHistory()
    history.record(burst)
    return None if history.has_recovered else history
