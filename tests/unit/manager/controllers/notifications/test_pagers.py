"""The requests that on-call services and heartbeat monitors get, as a server on loopback receives them.

Apprise has the services' addresses built in, so the fixture redirects every connection of `requests` to that server.
"""

import json
import socket
import threading
from dataclasses import asdict, dataclass
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import urlsplit

import pytest
from requests.adapters import HTTPAdapter

from flota.manager.controllers.notifications import delivery, sender
from flota.manager.controllers.notifications.outbox import HEARTBEAT_MESSAGE, Message, messages_for_test
from flota.manager.operations.swarm.notifiers import check_request
from flota.rpc.errors import InvalidArgument
from flota.specs.messages.notifications import PAGERS
from flota.v1.notifications_pb2 import Notifier

KEY, TOKEN = "flota-0123", "0123456789abcdef0123456789abcdef"
UUID = "01234567-89ab-4def-8123-456789abcdef"
TEXT = "node w1 is lost: unreachable since noon"


@dataclass
class Received:
    url: str
    authorization: str | None
    body: dict | None


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"] or 0)) or "null")
        url = self.headers["X-Original-URL"] or self.path
        self.server.received.append(Received(url, self.headers["Authorization"], body))
        self.send_response(self.server.status)
        self.end_headers()
        self.wfile.write(b'{"requestId": "r1"}')

    def do_GET(self):
        self.do_POST()

    def log_message(self, *_):
        pass


@pytest.fixture
def server(monkeypatch):
    send = HTTPAdapter.send

    def to_loopback(adapter, request, **options):
        request.headers["X-Original-URL"] = request.url
        request.url = f"http://127.0.0.1:{server.server_port}{urlsplit(request.url).path}"
        return send(adapter, request, **{**options, "proxies": {}})

    monkeypatch.setattr(HTTPAdapter, "send", to_loopback)
    monkeypatch.setenv("no_proxy", "*")
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.received, server.status = [], 200
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def send(url, kind):
    return sender.answer({"url": url, **asdict(Message("flota: node w1 is lost", TEXT, kind, KEY))})


def test_pagerduty_gets_a_trigger_and_a_resolve_event_with_one_key(server):
    server.status = 202
    assert [send(f"pagerduty://{TOKEN}@apikey", kind) for kind in ("failure", "warning", "success")] == [""] * 3
    assert {one.url for one in server.received} == {"https://events.pagerduty.com/v2/enqueue"}
    critical, warning, resolve = (one.body for one in server.received)
    assert (critical["event_action"], critical["dedup_key"], critical["routing_key"]) == ("trigger", KEY, TOKEN)
    assert (critical["payload"]["summary"], critical["payload"]["source"]) == (TEXT, "flota")
    assert (critical["payload"]["severity"], warning["payload"]["severity"]) == ("critical", "warning")
    assert resolve == {"routing_key": TOKEN, "event_action": "resolve", "dedup_key": KEY}


@pytest.mark.parametrize(
    ("url", "api"),
    [
        (f"opsgenie://{TOKEN}/#ops/@ann", "https://api.opsgenie.com/v2/alerts"),
        (f"opsgenie://{TOKEN}/#ops/@ann?region=eu", "https://api.eu.opsgenie.com/v2/alerts"),
        (f"jira://{TOKEN}/#ops/@ann", "https://api.atlassian.com/jsm/ops/integration/v2/alerts"),
    ],
)
def test_opsgenie_and_jira_alerts_are_closed_by_their_alias(server, url, api):
    server.status = 202
    assert [send(url, kind) for kind in ("failure", "warning", "success")] == [""] * 3
    critical, warning, close = server.received
    assert (critical.url, critical.body["alias"], len(critical.body["responders"])) == (api, KEY, 2)
    assert (critical.body["priority"], warning.body["priority"]) == ("P1", "P3")
    assert close.url == f"{api}/{KEY}/close?identifierType=alias"
    assert close.authorization == critical.authorization == f"GenieKey {TOKEN}"


# For each other scheme: the rest of its URL, the key's field, the action's field, and its value in a resolve event.
OTHERS = {
    "ilert": (TOKEN, "alertKey", "eventType", "RESOLVE"),
    "incidentio": (f"01GW2G3V0S59R238FAHPDS1R66/{TOKEN}", "deduplication_key", "status", "resolved"),
    "firehydrant": (TOKEN, "idempotency_key", "status", "CLOSED"),
    "squadcast": (TOKEN, "event_id", "status", "resolve"),
    "pagertree": ("int_0123456789", "id", "event_type", "resolve"),
    "signl4": (TOKEN, "X-S4-ExternalID", "X-S4-Status", "resolved"),
    **dict.fromkeys(("goalert", "goalerts"), (f"localhost/{UUID}", "dedup", "action", "close")),
    **dict.fromkeys(("opsimate", "opsimates"), (f"{TOKEN}@localhost", "id", "status", "resolved")),
    **dict.fromkeys(("splunk", "victorops"), (f"route@{TOKEN}", "entity_id", "message_type", "RECOVERY")),
}


@pytest.mark.parametrize("scheme", sorted(PAGERS.keys() - {"pagerduty", "opsgenie", "jira"}))
def test_every_other_pager_gets_a_trigger_and_a_resolve_event_with_one_key(server, scheme):
    rest, key, action, resolved = OTHERS[scheme]
    assert [send(f"{scheme}://{rest}", kind) for kind in ("failure", "success")] == ["", ""]
    trigger, resolve = (one.body for one in server.received)
    assert trigger[key] == resolve[key] == KEY
    assert trigger.get(action) != resolve[action] == resolved


def test_a_url_may_set_the_severity_but_not_the_key_or_the_action(server):
    assert not send(f"PagerDuty://{TOKEN}@apikey?severity=error&dedup=mine&action=resolve", "failure")
    assert not send(f"opsgenie://{TOKEN}?priority=p2&alias=mine", "failure")
    event, alert = (one.body for one in server.received)
    assert (event["payload"]["severity"], event["dedup_key"], event["event_action"]) == ("error", KEY, "trigger")
    assert (alert["priority"], alert["alias"]) == ("P2", KEY)


@pytest.mark.parametrize("url", [f"pagerduty://{TOKEN}@apikey", f"opsgenie://{TOKEN}"])
@pytest.mark.parametrize("kind", ["failure", "success"])
def test_a_refused_event_is_an_error(server, url, kind):
    server.status = 429
    assert "429" in send(url, kind)


def test_notify_test_opens_and_resolves_an_alert_at_a_pager(server):
    for message in messages_for_test(Notifier(id="n1", name="pager", scheme="opsgenie")):
        assert not sender.answer({"url": f"opsgenie://{TOKEN}", **asdict(message)})
    opened, closed = server.received
    assert f"/{opened.body['alias']}/close" in closed.url


async def test_a_heartbeat_is_a_request_whose_errors_do_not_show_the_url(server):
    url = f"http://ann:pw@127.0.0.1:{server.server_port}/{TOKEN}?status=up"
    assert await delivery.deliver(url, HEARTBEAT_MESSAGE) == ""
    assert server.received == [Received(f"/{TOKEN}?status=up", "Basic YW5uOnB3", None)]
    server.status = 404
    assert await delivery.deliver(url, HEARTBEAT_MESSAGE) == "the server answered with status 404"
    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{not_listening.getsockname()[1]}/{TOKEN}"
        assert await delivery.deliver(url, HEARTBEAT_MESSAGE) == "the server cannot be reached"


@pytest.mark.parametrize(
    "url", ["", "s3cret", "slack://s3cret", "https://", "https://host:s3cret/", "http://[s3cret/", "http://h/s3cret\n"]
)
def test_a_heartbeat_needs_an_http_url(url):
    with pytest.raises(InvalidArgument, match="invalid URL of a heartbeat") as refusal:
        check_request("", url, ["heartbeat"])
    assert "s3cret" not in str(refusal.value)


@pytest.mark.parametrize(("url", "topics"), [("pagerduty://a@b", ["deployed"]), ("https://h", ["heartbeat", "node"])])
def test_a_topic_that_the_receiver_cannot_use_is_refused(url, topics):
    with pytest.raises(InvalidArgument, match=f"invalid topic '{topics[0]}'"):
        check_request("", url, topics)
