"""Decides from the results of consecutive probes whether a path loses traffic. Pure.

One lost probe only makes a path suspect. The path counts as lossy if nearly all of the following bursts lose a packet
too. Short outages during a restart or an update, and occasional loss on a WAN link, are therefore not reported.
"""

from collections import deque
from typing import NamedTuple

# A path is lossy once _BAD_BURSTS of the last _WINDOW bursts have lost a packet.
_WINDOW, _BAD_BURSTS = 6, 5
# A path has recovered after this many consecutive bursts without loss.
_CLEAN_BURSTS = 3


class Burst(NamedTuple):
    """The result of probes that were sent together. `small_passes` is None if the burst had no extra small probe."""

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
