"""The rate limit of a sender, on a model of a line whose buffer loses nothing."""

import math
from collections import deque
from dataclasses import dataclass, field

import pytest

from flota.base.traffic.line_sharing import Pacer
from flota.base.traffic.rate_limit import RateLimit
from flota.base.traffic.tcp_connections import Measurements

TICK = 0.02


@dataclass
class Flow:
    """A sender whose window grows with each acknowledgement, as in a slow start."""

    largest_window: float = math.inf
    pacer: Pacer | None = field(default_factory=Pacer)
    window: float = 15_000
    sent: float = 0.0
    delivered: float = 0.0
    round_trip: float = 0.0
    shortest: float = math.inf
    # The time of the acknowledgement, the bytes, and their round trip.
    under_way: deque = field(default_factory=deque)

    def receive(self, now):
        used_window = self.sent - self.delivered
        while self.under_way and self.under_way[0][0] <= now:
            _, size, round_trip = self.under_way.popleft()
            self.delivered += size
            if self.window < 2 * used_window:
                self.window = min(self.window + size, self.largest_window)
            self.shortest = min(self.shortest, round_trip)
            # The kernel's average moves by an eighth for every second packet.
            weight = 1 - (7 / 8) ** (size / 3000) if self.round_trip else 1
            self.round_trip += (round_trip - self.round_trip) * weight
        if self.pacer and self.round_trip:
            counts = {"sent_bytes": self.sent, "delivered_bytes": self.delivered}
            self.pacer.observe(
                Measurements(self.round_trip, self.shortest, bytes_under_way=self.sent - self.delivered, **counts), now
            )

    def send(self):
        limit = self.pacer.bytes_per_second if self.pacer else math.inf
        size = max(0.0, min(self.window - (self.sent - self.delivered), limit * TICK))
        self.sent += size
        return size


class Line:
    def __init__(self, capacity, distance=0.04):
        self.capacity, self.distance = capacity, distance
        self.now = self.free_at = 0.0

    def carry(self, seconds, *flows):
        """Return each flow's share of the line, and the longest queue in seconds."""
        before, longest_queue = [flow.delivered for flow in flows], 0.0
        for _ in range(round(seconds / TICK)):
            self.now += TICK
            for flow in flows:
                flow.receive(self.now)
                if size := flow.send():
                    self.free_at = max(self.now, self.free_at) + size / self.capacity
                    flow.under_way.append((self.free_at + self.distance, size, self.free_at + self.distance - self.now))
            longest_queue = max(longest_queue, self.free_at - self.now)
        arrived = [flow.delivered - first for flow, first in zip(flows, before, strict=True)]
        return [size / seconds / self.capacity for size in arrived], longest_queue


def other_program(line, queue):
    """Return a flow that keeps so many seconds of queue."""
    return Flow(largest_window=line.capacity * (line.distance + queue), pacer=None)


@pytest.mark.parametrize(("capacity", "distance"), [(62_500, 0.04), (125_000, 0.3), (62_500, 2.0), (2_500_000, 0.06)])
def test_a_sender_uses_most_of_the_line_and_keeps_its_queue_short(capacity, distance):
    line, flow = Line(capacity, distance), Flow()
    line.carry(60, flow)
    [share], longest_queue = line.carry(240, flow)
    assert share > 0.75
    assert longest_queue < max(0.8, distance)


@pytest.mark.parametrize("factor", [2, 3, 4, 5, 8, 16])
def test_a_sender_follows_a_line_that_shrinks(factor):
    line, flow = Line(1_000_000), Flow()
    line.carry(20, flow)
    line.capacity /= factor
    line.carry(15, flow)
    [share], longest_queue = line.carry(60, flow)
    assert share > 0.75
    assert longest_queue < 0.6


# This program never backs off, so the sender gets only the share of the queue that it may add.
@pytest.mark.parametrize(("queue", "least_share"), [(0.3, 0.25), (1.0, 0.25), (2.0, 0.15)])
def test_a_sender_keeps_a_share_beside_a_program_that_fills_the_buffer_and_then_yields_again(queue, least_share):
    line, flow = Line(500_000), Flow()
    other = other_program(line, queue)
    line.carry(10, flow)
    line.carry(10, flow, other)
    shares, _ = line.carry(90, flow, other)
    assert min(shares) > least_share
    line.carry(40, flow)
    assert line.carry(60, flow)[1] < 0.6


def test_senders_do_not_go_on_tolerating_each_others_queues():
    line, flows = Line(500_000), [Flow(), Flow(), Flow()]
    line.carry(10, *flows)
    line.carry(40, *flows, other_program(line, 1.0))
    line.carry(30, *flows)
    assert line.carry(60, *flows)[1] < 0.6


def test_a_sender_regains_a_line_whose_route_has_become_longer():
    line, flow = Line(250_000), Flow()
    line.carry(10, flow)
    line.distance = 0.4
    assert line.carry(90, flow)[0][0] > 0.7


def limit_after(*steps):
    """Return the limit after steps of a second, each with its round trip, its bytes, and the bytes under way."""
    pacer, total = Pacer(), 0
    pacer.observe(Measurements(), 0.0)
    for second, (round_trip, size, under_way) in enumerate(steps, start=1):
        total += size
        counts = {"sent_bytes": total, "delivered_bytes": total, "bytes_under_way": under_way}
        pacer.observe(Measurements(round_trip, 0.3, **counts), second)
    return pacer.bytes_per_second


QUEUED = (0.6, 100_000, 60_000)


@pytest.mark.parametrize(
    ("steps", "limit"),
    [
        pytest.param([(0.35, 100_000, 35_000)], math.inf, id="a short queue sets no limit"),
        pytest.param([(0.9, 100, 1500)], math.inf, id="an idle connection has caused no queue"),
        pytest.param([QUEUED], 50_000, id="a long queue halves the rate"),
        pytest.param([QUEUED, (0.6, 50_000, 60_000)], 25_000, id="the line may have shrunk to just that rate"),
        pytest.param([QUEUED, (0.6, 0, 60_000)], 50_000, id="a drop of the line changes nothing"),
        pytest.param([QUEUED, *[(0.3, 30_000, 9000)] * 19], 120_000, id="it rises for a sender that waits for replies"),
        pytest.param([QUEUED, *[(0.3, 100, 0)] * 19], 50_000, id="it stays during a pause"),
        pytest.param([QUEUED, *[(0.3, 100, 0)] * 25], math.inf, id="it ends long after the last queue"),
    ],
)
def test_the_limit(steps, limit):
    assert limit_after(*steps) == limit


@pytest.mark.parametrize(("shortest", "limit"), [(0.0001, math.inf), (0.04, 32_500)])
def test_one_burst_of_a_connection_that_was_near_is_no_queue(shortest, limit):
    pacer = Pacer()
    pacer.observe(Measurements(), 0.0)
    pacer.observe(Measurements(0.3, shortest, sent_bytes=65_000, delivered_bytes=65_000, bytes_under_way=65_000), 1.0)
    assert pacer.bytes_per_second == limit


def pacer_after(*steps, shortest=0.06):
    """Return a pacer after steps of a second, each with its round trip, its bytes, and whether it lost a packet."""
    pacer, total, resent = Pacer(), 0, 0
    pacer.observe(Measurements(shortest, shortest), 0.0)
    for second, (round_trip, size, has_loss) in enumerate(steps, start=1):
        total += size
        resent += 1500 * has_loss
        counts = {"sent_bytes": total, "resent_bytes": resent, "delivered_bytes": total}
        pacer.observe(Measurements(round_trip, shortest, bytes_under_way=size * round_trip, **counts), second)
    return pacer


CALM, RANDOM_LOSS = (0.06, 200_000, False), (0.065, 200_000, True)
LONG_QUEUE, OVERFLOW = (0.5, 200_000, False), (0.5, 200_000, True)


@pytest.mark.parametrize(
    ("steps", "wants_bbr"),
    [
        pytest.param([CALM] * 10, False, id="a line without a queue or losses"),
        pytest.param([RANDOM_LOSS] * 5, True, id="frequent losses without a queue"),
        pytest.param([RANDOM_LOSS] * 4, False, id="a few losses"),
        pytest.param([(0.1, 200_000, True), CALM] * 10, False, id="the losses of a short buffer"),
        pytest.param([(0.065, 2_000_000, True)] * 10, False, id="the rare losses of a tiny buffer"),
        pytest.param([*[RANDOM_LOSS] * 5, *[(0.1, 200_000, True)] * 10], True, id="the queue that BBR causes"),
        pytest.param([*[RANDOM_LOSS] * 5, *[CALM] * 30], False, id="the losses have ended"),
        pytest.param([RANDOM_LOSS] * 32, True, id="the losses go on"),
        pytest.param([LONG_QUEUE, *[CALM] * 60], True, id="a long buffer"),
        pytest.param([LONG_QUEUE, OVERFLOW], True, id="a long buffer that another program fills"),
        pytest.param([LONG_QUEUE, CALM, (0.1, 200_000, True)], False, id="a stall of a line with a short buffer"),
    ],
)
def test_the_choice_of_bbr(steps, wants_bbr):
    assert pacer_after(*steps).wants_bbr == wants_bbr


def test_a_buffer_of_less_than_two_round_trips_is_not_long():
    assert not pacer_after(LONG_QUEUE, CALM, shortest=0.2).wants_bbr


@pytest.mark.parametrize(
    ("steps", "has_limit"),
    [
        pytest.param([LONG_QUEUE, LONG_QUEUE], True, id="the first queue drains"),
        pytest.param([LONG_QUEUE, CALM, LONG_QUEUE], False, id="a later queue"),
        pytest.param([LONG_QUEUE, LONG_QUEUE, *[(0.5, 100_000, False)] * 6], False, id="the queue stays"),
    ],
)
def test_bbr_has_a_limit_only_for_the_first_queue(steps, has_limit):
    pacer = pacer_after(*steps)
    assert math.isfinite(pacer.limit(has_bbr=True)) == has_limit
    assert math.isfinite(pacer.limit(has_bbr=False))


@pytest.mark.parametrize(("slack", "waits"), [(0.0, [0, 1, 0, 1]), (0.5, [0, 0.5, 0, 0.5])])
def test_a_fixed_rate_saves_up_no_more_than_its_slack(slack, waits):
    limit = RateLimit(1000, slack)
    assert [limit.reserve(1000, now) for now in (0, 0, 60, 60)] == waits
