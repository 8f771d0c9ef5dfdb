"""One message never silences a notifier: real Apprise against a receiver on loopback."""

import html
import json
import re
import threading
from dataclasses import asdict
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace

import apprise
import pytest

from flota.manager.alerts.conditions import Condition
from flota.manager.alerts.decide import decide
from flota.manager.controllers.notifications import delivery, outbox, sender
from flota.manager.controllers.notifications.limits import fitted
from flota.manager.controllers.notifications.shortening import shortened, size_of
from flota.manager.problems.model import CRITICAL, WARNING, View
from flota.manager.problems.rules.notifiers import failing_notifiers
from flota.specs.messages.notifications import status_text
from flota.v1.notifications_pb2 import Notice, Notifier

# Apprise's fluxer:// has Discord's protocol and limit, and takes a host.
CHAT = "fluxer://127.0.0.1:{}/1234567890123/abcdefghijklmnopqrstuvwx?mode=private"


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        text = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["content"]
        status = 400 if size_of(text) > 2000 else self.server.status_for(text)
        if status == 200:
            self.server.told.append(text)
        self.send_response(status)
        if status == 307:
            self.send_header("Location", self.path)
        self.end_headers()

    def log_message(self, *_):
        pass


@pytest.fixture
def chat(monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    monkeypatch.setattr("apprise.plugins.fluxer.NotifyFluxer.request_rate_per_sec", 0)
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.told, server.status_for, server.url = [], lambda text: 200, CHAT.format(server.server_port)
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def notifier_with(*notices, scheme="fluxer"):
    notifier = Notifier(scheme=scheme)
    for notice in notices:
        outbox.post(notifier, notice, 0)
    return notifier


def jobs(count, filler="x"):
    texts = (f"job j{number} failed: {filler * 200}" for number in range(count))
    return [Notice(key=f"run/{text}", text=text, fix="flota logs", warning=True) for text in texts]


def send(url, *notices):
    return sender.answer({"url": url, **asdict(outbox.message_of(notifier_with(*notices), "swarm"))})


@pytest.mark.parametrize(("count", "filler"), [(10, "x"), (10, "🔥"), (50, "x")])
def test_a_long_message_names_the_most_important_alerts_and_counts_the_others(chat, count, filler):
    assert send(chat.url, *jobs(count, filler), Notice(key="node/w1", text="node w1 is lost")) == ""
    (text,) = chat.told
    assert "node w1 is lost" in text
    assert text.count("job j") + int(re.search(r"and (\d+) more", text)[1]) == count


def test_a_message_that_fits_is_unchanged(chat):
    assert send(chat.url, *jobs(3)) == ""
    assert chat.told[0].endswith(outbox.message_of(notifier_with(*jobs(3)), "swarm").body)


def test_a_url_can_ask_for_split_messages(chat):
    assert send(f"{chat.url}&overflow=split", *jobs(10)) == ""
    assert len(chat.told) > 1
    assert "more;" not in "".join(chat.told)


@pytest.mark.parametrize("limit", [1, 20, 60, 160, 1024])
@pytest.mark.parametrize("total", [1, 3])
def test_one_long_alert_is_cut(limit, total):
    entries = ["word " * 400] * total
    text = shortened("\n".join(entries), limit, entries, total)
    assert len(text) <= limit
    assert limit < 60 or "characters left out" in text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("status", "refuses_all", "is_final"),
    [
        (400, True, True),
        (413, True, True),
        (403, False, True),
        (403, True, False),
        (408, False, False),
        (503, False, False),
    ],
)
async def test_only_a_refusal_of_the_message_is_final(chat, status, refuses_all, is_final):
    chat.status_for = lambda text: status if refuses_all or "job" in text else 200
    error = await delivery.deliver(chat.url, outbox.message_of(notifier_with(*jobs(1)), "swarm"))
    assert str(status) in error
    assert isinstance(error, outbox.Rejection) == is_final


@pytest.mark.parametrize("scheme", ["fluxer", "pagerduty"])
def test_a_refused_message_is_dropped_and_counted_but_a_failed_one_stays(scheme):
    sent = notifier_with(*jobs(1), scheme=scheme)
    stored = notifier_with(*jobs(2), scheme=scheme)
    assert status_text(outbox.after_delivery(stored, sent, "error=503", 10)) == "failing: error=503 (2 waiting)"
    after = outbox.after_delivery(stored, sent, outbox.Rejection("error=400"), 10)
    assert status_text(after) == "failing: error=400 (1 waiting) (1 dropped)"
    assert outbox.send_at(after, 10) <= 10
    assert not after.HasField("sent_at")
    assert status_text(outbox.after_delivery(after, after, "", 20)) == "ok (1 dropped)"


@pytest.mark.parametrize("status", [400, 413, 403])
def test_a_refused_message_arrives_as_a_summary_of_one_line(chat, status):
    chat.status_for = lambda text: status if len(text) > 200 else 200
    assert send(chat.url, *jobs(10, "🔥"), Notice(key="node/w1", text="node w1 is lost")) == ""
    (text,) = chat.told
    assert text.splitlines()[-1] == "node w1 is lost, and 10 more (full message refused; see flota status)"


def test_a_message_is_retried_if_its_summary_meets_an_outage(chat):
    statuses = iter([400])
    chat.status_for = lambda text: next(statuses, 503)
    error = send(chat.url, *jobs(1))
    assert "503" in error
    assert not isinstance(error, sender._Final)


def test_a_refused_test_is_not_replaced_with_a_summary(chat):
    statuses = iter([400])
    chat.status_for = lambda text: next(statuses, 200)
    (message,) = outbox.messages_for_test(notifier_with())
    assert "400" in sender.answer({"url": chat.url, **asdict(message)})


@pytest.mark.parametrize("is_open", [False, True])
def test_a_dropped_alert_is_a_problem_for_a_day_and_while_it_is_open(is_open):
    def problems(notifier, now):
        return [problem.text for problem in failing_notifiers.check(View(SimpleNamespace(notifiers=[notifier]), now))]

    sent = notifier_with(Notice(key="node/w1", text="node w1 is lost"))
    if is_open:
        sent.alerts["node/w1"].text = "node w1 is lost"
    assert problems(outbox.after_delivery(sent, sent, "", 10), 20) == []
    after = outbox.after_delivery(sent, sent, outbox.Rejection("error=400"), 10)
    assert problems(after, 20)[0].endswith("error=400; it was not told: node w1 is lost")
    assert bool(problems(after, 2 * 86400)) == is_open
    tested = outbox.after_test(after, 30)
    assert (problems(tested, 40), status_text(tested), tested.sent_at.seconds) == ([], "ok (1 dropped)", 30)


CONDITIONS = {
    "node/a": Condition("a disk is nearly full", severity=WARNING, fix="prune"),
    "node/w1": Condition("node w1 is lost", severity=CRITICAL, fix="start it"),
}


def after_alerts(error):
    sent, _ = decide(Notifier(id="n", name="chat", scheme="json"), CONDITIONS, 0)
    return outbox.after_delivery(sent, sent, error, 10)


def test_the_most_severe_dropped_alert_is_named():
    view = View(SimpleNamespace(notifiers=[after_alerts(outbox.Rejection("error=400"))]), 20)
    [problem] = failing_notifiers.check(view)
    assert problem.text.endswith("it was not told: node w1 is lost, and 1 more")


def test_a_test_sends_the_dropped_alerts_again_that_are_still_open():
    dropped, still_open = after_alerts(outbox.Rejection("error=400")), {"node/w1": CONDITIONS["node/w1"]}
    assert not decide(dropped, still_open, 20)[0].outbox
    queued, _ = decide(outbox.after_test(dropped, 30), still_open, 30)
    assert [(one.text, one.fix, one.escalated) for one in queued.outbox] == [("node w1 is lost", "start it", False)]
    assert decide(queued, still_open, 31)[0].outbox == queued.outbox


def test_a_test_repeats_no_delivered_alert():
    assert not decide(outbox.after_test(after_alerts(""), 30), CONDITIONS, 30)[0].outbox


def test_a_slack_block_fits_after_its_characters_are_escaped():
    url = "slack://T1JJ3T3L2/A1BRTD4JD/TIiajkdnlazkcOXrIdevi7FQ?blocks=yes"
    _, body = fitted(apprise.Apprise.instantiate(url), url, "title", "a && b <c> " * 400)
    assert 2900 < len(html.escape(body, quote=False)) <= 3000


@pytest.mark.parametrize("status", [401, 403, 404])
def test_an_outage_that_ends_before_the_placeholder_loses_no_message(chat, status):
    statuses = iter([status])
    chat.status_for = lambda text: next(statuses, 200)
    assert send(chat.url, *jobs(1)) == ""
    assert "job j0" in chat.told[-1]


@pytest.mark.slow
@pytest.mark.parametrize(("first", "others", "is_final"), [(503, 400, False), (400, 400, True)])
async def test_every_request_of_a_message_decides_whether_it_is_retried(chat, first, others, is_final):
    statuses = iter([first])
    chat.status_for = lambda text: next(statuses, others)
    error = await delivery.deliver(f"{chat.url}&overflow=split", outbox.message_of(notifier_with(*jobs(10)), "swarm"))
    assert error
    assert isinstance(error, outbox.Rejection) == is_final


@pytest.mark.parametrize(("status", "is_final"), [(413, True), (503, False)])
def test_the_status_after_a_redirect_decides_whether_a_message_is_retried(chat, status, is_final):
    statuses = iter([307])
    chat.status_for = lambda text: next(statuses, status)
    error = send(chat.url, *jobs(1))
    assert error
    assert isinstance(error, sender._Final) == is_final
