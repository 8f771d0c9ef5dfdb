"""Which notices a message includes when they do not all fit."""

import pytest

from flota.manager.controllers.notifications.outbox import MAX_NOTICES, message_of, post
from flota.v1.notifications_pb2 import Notice, Notifier


def lines_of(*notices):
    notifier = Notifier()
    for notice in notices:
        post(notifier, notice, 0)
    assert len(notifier.outbox) <= MAX_NOTICES
    return message_of(notifier, "swarm").body.splitlines()


def services(count, **fields):
    return [Notice(key=f"replicas/s{number}", text=f"service s{number} is short", **fields) for number in range(count)]


@pytest.mark.parametrize("count", [30, 300])
def test_a_digest_of_many_alerts_still_shows_their_cause(count):
    lines = lines_of(Notice(key="node/w1", text="node w1 is lost"), *services(count))
    assert "node w1 is lost" in lines[:2]
    assert lines[20:] == [f"and {count - 19} more; what is still wrong: flota status"]


@pytest.mark.parametrize("others", [{"warning": True}, {"over": True}])
def test_an_outage_comes_before_warnings_and_resolved_problems(others):
    assert lines_of(Notice(key="replicas/db", text="db is down"), *services(30, **others))[0] == "db is down"


def test_a_shortened_message_does_not_report_a_resolved_problem_as_open():
    lost = {"key": "node/w1", "text": "node w1 is lost"}
    assert "node w1 is lost" not in lines_of(Notice(**lost), Notice(**lost, over=True), *services(30))


def test_a_short_digest_lists_all_notices_in_order():
    lost = {"key": "node/w1", "text": "node w1 is lost"}
    assert lines_of(Notice(**lost), Notice(**lost, over=True)) == ["node w1 is lost", "Resolved: node w1 is lost"]
