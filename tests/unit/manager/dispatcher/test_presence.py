"""Node liveness: sessions and heartbeats, with time passed in as plain numbers."""

from random import Random

import pytest

from flota.manager.dispatcher.liveness.node_timers import SESSIONS_PER_WINDOW, WINDOW
from flota.manager.dispatcher.liveness.presence import Presence
from flota.rpc.errors import FailedPrecondition, ResourceExhausted
from flota.v1.types_pb2 import NodeState

UNKNOWN, DOWN = NodeState.NODE_STATE_UNKNOWN, NodeState.NODE_STATE_DOWN
READY, DISCONNECTED = NodeState.NODE_STATE_READY, NodeState.NODE_STATE_DISCONNECTED


class Watched:
    """A `Presence` and the state changes that it reported."""

    def __init__(self) -> None:
        self.told: list[tuple[str, int]] = []
        self.presence = Presence(Random(3), lambda node_id, state, reason: self.told.append((node_id, state)))


@pytest.fixture
def watched() -> Watched:
    return Watched()


def test_heartbeats_keep_a_node_up_and_three_missed_ones_do_not(watched: Watched) -> None:
    presence = watched.presence
    session, _ = presence.open("n", "", 0.0)
    now = 0.0
    for _ in range(100):
        assert presence.expire(now) == []
        now += presence.heartbeat("n", session.id, now)
    last = now
    period = presence.heartbeat("n", session.id, last)
    assert presence.expire(last + 3 * period - 0.01) == []
    assert watched.told == [("n", READY)]
    assert presence.expire(last + 3 * period) == [session]
    assert watched.told == [("n", READY), ("n", DOWN)]
    with pytest.raises(FailedPrecondition):
        presence.heartbeat("n", session.id, last)


def test_heartbeat_periods_are_jittered_around_the_configured_period(watched: Watched) -> None:
    presence = watched.presence
    presence.asked_period = 5.0
    session, _ = presence.open("n", "", 0.0)
    periods = [presence.heartbeat("n", session.id, 0.0) for _ in range(50)]
    assert 4.5 <= min(periods) < 4.7
    assert 5.3 < max(periods) <= 5.5


def test_periods_grow_with_the_cluster(watched: Watched) -> None:
    presence = watched.presence
    for number in range(1000):
        presence.expect(f"n{number}", 0.0)
    session, _ = presence.open("n0", "", 0.0)
    period = presence.heartbeat("n0", session.id, 0.0)
    assert 3.6 <= period <= 4.4
    assert presence.expire(3 * period - 0.01) == []
    presence.asked_period = 60.0
    assert presence.heartbeat("n0", session.id, 1.0) >= 54


def test_a_shorter_period_takes_effect_immediately(watched: Watched) -> None:
    presence = watched.presence
    presence.asked_period = 60.0
    session, _ = presence.open("n", "", 0.0)
    presence.asked_period = 1.0
    presence.heartbeat("n", session.id, 1.0)
    alarm = presence.next_alarm()
    assert alarm is not None
    assert alarm <= 1.0 + 3 * 1.1
    assert presence.expire(alarm) == [session]
    # The original deadline still fires, and has no effect.
    assert presence.expire(1000.0) == []
    assert watched.told == [("n", READY), ("n", DOWN)]


def test_a_disconnected_session_can_be_resumed_until_its_deadline(watched: Watched) -> None:
    presence = watched.presence
    session, _ = presence.open("n", "", 0.0)
    presence.detach(session, 0.0)
    assert presence.expire(2.9) == []
    resumed, replaced = presence.open("n", session.id, 2.9)
    assert (resumed.id, replaced) == (session.id, session)
    # The late end of the old stream is ignored.
    presence.detach(session, 2.9)
    assert presence.expire(3.0) == []
    presence.detach(resumed, 3.0)
    assert presence.expire(5.9) == [resumed]
    assert watched.told == [("n", READY), ("n", DISCONNECTED), ("n", READY), ("n", DISCONNECTED), ("n", DOWN)]
    fresh, _ = presence.open("n", session.id, 6.0)
    assert fresh.id != session.id


def test_a_node_that_never_connected_gets_twice_the_timeout(watched: Watched) -> None:
    presence = watched.presence
    presence.expect("n", 0.0)
    presence.expect("n", 3.0)
    presence.expire(5.9)
    assert watched.told == []
    presence.expire(6.0)
    assert watched.told == [("n", DOWN)]


def test_ending_a_session_marks_the_node_down_immediately(watched: Watched) -> None:
    presence = watched.presence
    session, _ = presence.open("n", "", 0.0)
    presence.end_session(session)
    assert watched.told == [("n", READY), ("n", DOWN)]
    assert presence.sessions() == []
    presence.open("n", "", 1.0)
    assert watched.told[-1] == ("n", READY)
    presence.expire(4.0)
    assert watched.told[-1] == ("n", DOWN)


def test_a_pause_of_the_leader_extends_deadlines(watched: Watched) -> None:
    presence = watched.presence
    session, _ = presence.open("n", "", 0.0)
    # The node had half a second left when the pause began.
    presence.postpone(57.5, 60.0)
    assert presence.expire(60.9) == []
    assert presence.expire(61.0) == [session]


def test_a_node_that_connected_after_the_leaders_pause_gets_no_extension(watched: Watched) -> None:
    presence = watched.presence
    session, _ = presence.open("n", "", 60.0)
    presence.postpone(57.5, 60.0)
    assert presence.expire(62.9) == []
    assert presence.expire(63.0) == [session]


def test_short_pauses_of_the_leader_add_up_but_do_not_reset_the_deadline(watched: Watched) -> None:
    presence = watched.presence
    session, _ = presence.open("n", "", 0.0)
    for n in range(1, 11):
        presence.postpone(0.25, n / 2)
    assert presence.expire(5.4) == []
    assert presence.expire(5.5) == [session]


def test_new_sessions_are_rate_limited_per_node(watched: Watched) -> None:
    presence = watched.presence
    for n in range(SESSIONS_PER_WINDOW):
        presence.open("n", "", n * 0.1)
    with pytest.raises(ResourceExhausted, match=r"try again in 7\.0 s"):
        presence.open("n", "", 1.0)
    presence.open("other", "", 1.0)
    presence.open("n", "", WINDOW)


def test_a_forgotten_node_is_never_reported_down(watched: Watched) -> None:
    presence = watched.presence
    session, _ = presence.open("n", "", 0.0)
    assert presence.forget("n") is session
    assert presence.expire(100.0) == []
    presence.detach(session, 100.0)
    assert watched.told == [("n", READY)]


def test_a_broken_stream_shortens_the_timeout_in_a_large_swarm(watched: Watched) -> None:
    presence = watched.presence
    sessions = [presence.open(f"n{number}", "", 0.0)[0] for number in range(5000)]
    for one in sessions:
        presence.heartbeat(one.node_id, one.id, 0.0)
    session = sessions[7]
    presence.detach(session, 1.0)
    assert presence.expire(3.9) == []
    assert presence.expire(4.0) == [session]


def test_heartbeats_delayed_by_the_leaders_own_queue_mark_no_node_down(watched: Watched) -> None:
    presence = watched.presence
    due = {presence.open(f"n{number}", "", 0.0)[0]: 0.0 for number in range(20)}
    for tenth in range(600):
        now = tenth / 10
        assert presence.expire(now) == []
        for session, at in due.items():
            if at <= now:
                # The delay grows to six seconds.
                due[session] = now + now / 10 + presence.heartbeat(session.node_id, session.id, now)
    # Nodes that stop sending heartbeats still expire.
    assert presence.expire(60 + 3 * 7.5)


def test_no_node_expires_while_others_are_still_reconnecting(watched: Watched) -> None:
    presence = watched.presence
    for number in range(100):
        presence.expect(f"n{number}", 0.0)
    sessions = []
    # A busy new leader accepts two sessions per second.
    for number in range(98):
        now = number / 2
        for session in sessions:
            presence.heartbeat(session.node_id, session.id, now)
        assert presence.expire(now) == []
        sessions.append(presence.open(f"n{number}", "", now)[0])
    # The last two nodes never connect.
    for session in sessions:
        presence.heartbeat(session.node_id, session.id, 50.0)
    assert presence.expire(51.4) == []
    assert DOWN not in [state for _, state in watched.told]
    presence.expire(51.5)
    assert [node_id for node_id, state in watched.told if state == DOWN] == ["n98", "n99"]


def test_the_timeout_grows_with_the_time_needed_to_accept_reconnections(watched: Watched) -> None:
    presence = watched.presence
    sessions = [presence.open(f"n{number}", "", 0.0)[0] for number in range(5)]
    for session in sessions:
        presence.detach(session, 0.0)
    presence.delay.record(2.0, 0.0)
    assert presence.expire(4.9) == []
    assert presence.expire(5.1)


def test_a_flapping_node_does_not_postpone_the_expiry_of_others_forever(watched: Watched) -> None:
    presence = watched.presence
    for number in range(20):
        presence.expect(f"n{number}", 0.0)
    for now in range(0, 200, 2):
        presence.expire(now)
        session, _ = presence.open("n0", "", now)
        presence.detach(session, now + 1)
    assert len([node_id for node_id, state in watched.told if state == DOWN]) >= 19


def test_many_lost_nodes_expire_at_a_limited_rate(watched: Watched) -> None:
    presence = watched.presence
    for number in range(400):
        presence.open(f"n{number}", "", 0.0)
    grace = 3 * presence.period
    lost = [len(presence.expire(grace + second)) for second in range(3)]
    assert lost == [20, 20, 20]


def test_an_idle_connection_marks_its_node_down_at_every_swarm_size(watched: Watched) -> None:
    presence = watched.presence
    sessions = [presence.open(f"n{number}", "", 0.0)[0] for number in range(5000)]
    for one in sessions:
        presence.heartbeat(one.node_id, one.id, 0.0)
    presence.heartbeat("n2", sessions[2].id, 8.0)
    # An idle time below three small-cluster heartbeat periods is ignored. n2 has sent a heartbeat by another path.
    for node_id, seconds in (("n1", 2.9), ("n2", 3.1), ("n3", 3.1), ("nobody", 9.0)):
        presence.silent(node_id, seconds, 10.0)
    assert presence.expire(10.0) == [sessions[3]]
    presence.asked_period = 5.0
    presence.silent("n1", 14.9, 20.0)
    assert presence.expire(20.0) == []


def test_one_late_node_extends_no_deadline(watched: Watched) -> None:
    presence = watched.presence
    late, _ = presence.open("late", "", 0.0)
    dead, _ = presence.open("dead", "", 9.0)
    presence.heartbeat("dead", dead.id, 9.5)
    presence.heartbeat("late", late.id, 10.0)
    assert dead in presence.expire(12.9)


def test_a_paused_node_has_no_deadline_until_it_is_resumed() -> None:
    presence = Presence(Random(3), lambda *_: None, "m1")
    session, _ = presence.open("m1", "", 0.0)
    presence.pause()
    presence.silent("m1", 60.0, 100.0)
    assert (presence.expire(100.0), presence.late(100.0), presence.absent(100.0)) == ([], [], [])
    assert presence.next_alarm() is None
    presence.resume(100.0)
    assert presence.expire(102.9) == []
    assert presence.expire(103.0) == [session]
