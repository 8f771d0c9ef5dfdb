"""The rule by which bulk data shares a line: it keeps its own queue short, and competes where the queue is another's.

A loss-based congestion control (CUBIC, Reno) sends until a packet is lost. It thus shares a line fairly, but fills a
modem's buffer, in which heartbeats and lease renewals then wait for seconds. flota therefore adds a limit:

* While the queue is short, the limit rises, and in the end is lifted.
* A longer queue lowers the limit, in the manner of RFC 6817. This also follows a line whose rate shrinks.
* A queue that stays although the sender has yielded belongs to another program. Yielding would not help the
  heartbeats, so that queue is tolerated, and the congestion control divides the line.

BBR crowds out loss-based senders if the buffer is short. A connection gets it only on two kinds of line:

* The buffer holds several round trips. BBR bounds the bytes under way. A limit of the rate does that too late when the
  line suddenly shrinks, and not at all for the large bursts of a connection that began on a LAN.
* Packets are often lost although there is no queue. Loss-based senders leave most of such a line unused.

Pure; times are monotonic seconds. bulk_traffic.py and program_traffic.py apply `Pacer` to what a node sends, and the
registry client applies `WindowRule` to what it downloads.
"""

import math

from flota.base.traffic.tcp_connections import Measurements

# The seconds of queue that a sender may cause.
MAX_QUEUE_TIME = 0.1
# A sender with no more bytes than this and one burst under way has no queue worth draining.
_FREE_WINDOW = 9000
_LARGEST_BURST, _BURST_HALVING_TIME = 1 << 16, 512e-6
# The limit changes once in a round trip, and at most once in this many seconds, by a factor within these bounds.
_MIN_STEP = 0.2
_MIN_GAIN, _MAX_GAIN = 0.5, 1.25
# A limit also slows down a sender that waits for replies and never reaches it, such as SFTP. Such a limit rises by a
# smaller factor, up to _MAX_HEADROOM times the delivered rate.
_UNREACHED_GAIN, _MAX_HEADROOM = 1.1, 4
# The limit is lifted after this many steps without a long queue.
_STEPS_TO_LIFT = 25
# The lowest limit, in bytes for each round trip. Fewer packets would not measure the queue.
_MIN_WINDOW = 6000
# The first steps with a long queue always lower the limit. It takes two, as the line may have shrunk during the first.
_CERTAIN_CUTS = 2
# After this many such steps, a sender's own queue has begun to drain.
_STEPS_TO_DRAIN = 4
# Rates and round trips that differ by less than this factor count as equal.
_NOISE = 1.25
# A sender's share of a line is its share of the queue. It may double another program's, by at most so many seconds.
_FIRST_MARGIN = 0.6
# Another program's queue is measured anew at each multiple of this many seconds. All senders of a machine do so at the
# same time, or they would go on tolerating each other's queues.
_RECHECK_INTERVAL = 30.0
# A buffer is long if a queue has multiplied the round trip by this factor.
_LONG_BUFFER = 3
# A round trip may exceed the shortest by these seconds, or by this share, without any queue.
_NO_QUEUE, _JITTER = 0.02, 0.1
# A loss without a queue counts as random if it follows the last one within this many bytes.
_RANDOM_LOSS_DISTANCE = 300_000
# A line is lossy once its random losses outnumber the others by this many. Each recheck asks for some new ones.
_RANDOM_LOSSES, _RECHECKED_LOSSES = 5, 2

# A receiver cannot measure the queue. It allows this many seconds of it, or half a round trip if that is longer.
_DOWNLOAD_QUEUE_TIME = 0.5
# A download's window is sized for at least this share of its best rate, because the queue may be another program's.
_KEPT_SHARE = 0.25
_MIN_SEGMENTS = 6


class Pacer:
    """Derives a sender's rate limit and congestion control from its round trips and losses."""

    def __init__(self) -> None:
        self.bytes_per_second = math.inf
        # The measurements at the last step, and their time.
        self._previous: Measurements | None = None
        self._since = 0.0
        # The latest steps in a row that have found a long queue, or none.
        self._queued_steps = 0
        self._calm_steps = 0
        self._rate_before_yielding = 0.0
        self._yielded_rate = 0.0
        # The round trip that other programs cause, plus a margin for this sender; 0 if none is known.
        self._shared_round_trip = 0.0
        self._has_long_buffer = False
        # Whether the queue that BBR found when it began has drained, or is another program's.
        self._has_bbr_settled = False
        self._random_losses = 0
        self._sent_at_last_loss = 0

    @property
    def wants_bbr(self) -> bool:
        """Whether BBR suits the line better than the system's congestion control."""
        return self._has_long_buffer or self._random_losses >= _RANDOM_LOSSES

    def limit(self, *, has_bbr: bool) -> float:
        """Return the bytes a second to allow. BBR needs a limit only at first, and would then lose its share by it."""
        return math.inf if has_bbr and self._has_bbr_settled else self.bytes_per_second

    def observe(self, latest: Measurements, now: float) -> None:
        """Update `bytes_per_second` and `wants_bbr`, if a step is due."""
        if self._previous is not None:
            if now - self._since < max(latest.round_trip, _MIN_STEP):
                return
            if now // _RECHECK_INTERVAL != self._since // _RECHECK_INTERVAL:
                self._shared_round_trip = 0.0
                self._random_losses = min(self._random_losses, _RANDOM_LOSSES - _RECHECKED_LOSSES)
            self._step(self._previous, latest, now - self._since)
            if latest.resent_bytes > self._previous.resent_bytes:
                self._count_loss(self._previous, latest)
            self._has_bbr_settled = self.wants_bbr and (self._has_bbr_settled or not self._queued_steps)
        self._previous = latest
        self._since = now

    def _count_loss(self, previous: Measurements, latest: Measurements) -> None:
        # A queue shrinks after its loss, so the previous step may have seen more of it.
        queue = max(previous.round_trip, latest.round_trip) - latest.shortest_round_trip
        if queue < MAX_QUEUE_TIME:
            # A stall of the line may have passed for a long buffer.
            self._has_long_buffer = False
        # Once the line is lossy, the queue is BBR's own, and says nothing about the cause of a loss.
        if self._random_losses < _RANDOM_LOSSES:
            has_queue = queue > max(_NO_QUEUE, latest.shortest_round_trip * _JITTER)
            is_frequent = latest.sent_bytes - self._sent_at_last_loss < _RANDOM_LOSS_DISTANCE
            self._random_losses = max(0, self._random_losses + (1 if is_frequent and not has_queue else -1))
        self._sent_at_last_loss = latest.sent_bytes

    def _step(self, previous: Measurements, latest: Measurements, seconds: float) -> None:
        delivered = max(0, latest.delivered_bytes - previous.delivered_bytes) / seconds
        sent = max(1, latest.sent_bytes - previous.sent_bytes) / seconds
        # The kernel's round trip is an average, which stays high long after a thin line's queue has gone. The time in
        # which the bytes under way were sent does not.
        round_trip = min(latest.round_trip, latest.bytes_under_way / sent)
        tolerated = max(latest.shortest_round_trip, self._shared_round_trip) + MAX_QUEUE_TIME
        is_small = latest.bytes_under_way <= _FREE_WINDOW + _burst(latest)
        # While a sender's own queue drains, more than the limit arrives, or the round trip falls.
        has_yielded = is_small or _are_alike(delivered, self.bytes_per_second)
        is_steady = has_yielded and _are_alike(previous.round_trip, latest.round_trip)
        if round_trip <= tolerated or (is_small and not self._queued_steps):
            self._rise(delivered)
        elif self._queued_steps >= _STEPS_TO_DRAIN and is_steady:
            self._compete(round_trip)
        elif delivered:
            self._yield(delivered, latest)

    def _rise(self, delivered: float) -> None:
        self._queued_steps = 0
        self._calm_steps += 1
        unreached = min(self.bytes_per_second * _UNREACHED_GAIN, delivered * _MAX_HEADROOM)
        self.bytes_per_second = max(self.bytes_per_second, delivered * _MAX_GAIN, unreached)
        if self._calm_steps >= _STEPS_TO_LIFT:
            self.bytes_per_second = math.inf

    def _yield(self, delivered: float, latest: Measurements) -> None:
        if self._queued_steps < _CERTAIN_CUTS:
            self._rate_before_yielding = delivered
        self._has_long_buffer |= latest.round_trip > latest.shortest_round_trip * _LONG_BUFFER
        self._queued_steps += 1
        self._calm_steps = 0
        if self._queued_steps <= _CERTAIN_CUTS or delivered * _NOISE < self.bytes_per_second:
            # Drain the whole queue. A standing queue would become part of the shortest round trip, and then grow.
            gain = max(_MIN_GAIN, latest.shortest_round_trip / latest.round_trip)
            self._yielded_rate = delivered * gain
        self.bytes_per_second = max(self._yielded_rate, _MIN_WINDOW / latest.round_trip)

    def _compete(self, others_round_trip: float) -> None:
        self._queued_steps = 0
        # Later margins are small, or flota's own senders would quickly outbid each other.
        margin = others_round_trip * (_NOISE - 1) if self._shared_round_trip else min(others_round_trip, _FIRST_MARGIN)
        self._shared_round_trip = others_round_trip + margin
        self.bytes_per_second = max(self.bytes_per_second, self._rate_before_yielding * _MAX_GAIN)


def _burst(connection: Measurements) -> int:
    """Return the bytes that Linux sends at once under any limit (tcp_tso_rtt_log in its ip-sysctl documentation)."""
    return _LARGEST_BURST >> int(connection.shortest_round_trip / _BURST_HALVING_TIME)


def _are_alike(first: float, second: float) -> bool:
    return max(first, second) <= min(first, second) * _NOISE


class WindowRule:
    """Derives a download's receive window from the rate of arrival, as RFC 9840 does.

    The window is what has recently arrived in one round trip plus the tolerated queue. With a shorter queue, that is
    more than the sender has under way, and has no effect.
    """

    def __init__(self, first: Measurements, now: float) -> None:
        round_trip = first.shortest_round_trip
        self._period = round_trip + max(_DOWNLOAD_QUEUE_TIME, round_trip / 2)
        self._received = first.received_bytes
        self._since = now
        self._best_rate = 0.0

    def is_due(self, now: float) -> bool:
        """Whether enough time has passed to measure the rate."""
        return now - self._since >= self._period

    def window(self, latest: Measurements, now: float) -> int:
        """Return the window in bytes, and begin the next measurement."""
        rate = (latest.received_bytes - self._received) / (now - self._since)
        self._received, self._since = latest.received_bytes, now
        self._best_rate = max(self._best_rate, rate)
        window = max(rate, self._best_rate * _KEPT_SHARE) * self._period
        return max(round(window), _MIN_SEGMENTS * latest.segment_size)
