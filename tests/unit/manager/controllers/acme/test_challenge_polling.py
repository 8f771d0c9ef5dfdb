"""How long an order waits: for the nodes to answer a challenge, and for the server to validate it."""

from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from acme import messages

from flota.manager.certificates.settings import DnsCredentials
from flota.manager.controllers.acme import client, client_process
from flota.v1.objects_pb2 import Node
from flota.v1.types_pb2 import NodeState


@pytest.mark.parametrize(
    ("state", "address", "is_awaited"),
    [
        (NodeState.NODE_STATE_READY, "10.0.0.1", True),
        pytest.param(NodeState.NODE_STATE_UNKNOWN, "10.0.0.1", True, id="after a change of leader"),
        pytest.param(NodeState.NODE_STATE_UNKNOWN, "", False, id="never connected"),
        (NodeState.NODE_STATE_DOWN, "10.0.0.1", False),
    ],
)
async def test_validation_waits_until_nodes_answer_the_challenge(monkeypatch, state, address, is_awaited):
    answers = ["404", "", "right"]

    async def ask(address, host, path):
        return answers.pop(0)

    monkeypatch.setattr(client_process, "_ask", ask)
    monkeypatch.setattr(client_process, "_INTERVAL", 0)
    store = SimpleNamespace(cluster=None, nodes=[Node(status={"state": state, "address": address})])
    await client_process._until_answered(store, "a.test", "/path", "right")
    assert (answers == []) == is_awaited


class Server:
    """A fake ACME server and clock. Validation succeeds after `seconds`. Only `sleep` advances the clock."""

    uri, error = "https://acme.test/challenge", None

    def __init__(self, seconds):
        self.seconds, self.now, self.polls = seconds, 0.0, []

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds

    def answer_challenge(self, challenge, response): ...

    def poll(self, authorization):
        self.polls.append(self.now)
        status = messages.STATUS_VALID if self.now >= self.seconds else messages.STATUS_PENDING
        return SimpleNamespace(body=SimpleNamespace(status=status, challenges=[self])), None


@pytest.mark.parametrize(("retry_after", "polls"), [(0, [1, 2, 3]), (2, [2, 4]), (86400, [15])])
def test_polling_follows_retry_after_but_a_long_one_does_not_lose_the_result(monkeypatch, retry_after, polls):
    monkeypatch.setattr(client, "time", server := Server(3))
    client.validate(server, SimpleNamespace(retry_after=retry_after), None, server, None)
    assert server.polls == polls


def test_polling_stops_at_its_deadline(monkeypatch):
    monkeypatch.setattr(client, "time", server := Server(1e9))
    with pytest.raises(client.Pending):
        client.validate(server, SimpleNamespace(retry_after=50), None, server, None)
    assert server.polls == [50, 100, 115]


@pytest.mark.parametrize(
    ("challenges", "last_closed", "is_named"),
    [
        ([{"path": "/a", "answer": "b"}], 80, True),
        # The port is open, or the order has failed before any challenge.
        ([{"path": "/a", "answer": "b"}], 79, False),
        ([], 80, False),
    ],
)
async def test_a_failed_challenge_names_the_closed_port(monkeypatch, challenges, last_closed, is_named):
    replies = [*challenges, {"error": "no answer", "retry_after": 0, "for_all": False}]
    child = AsyncMock(**{"receive.side_effect": replies})
    monkeypatch.setattr(client_process, "_client", lambda job, limit: nullcontext(child))
    monkeypatch.setattr(client_process, "_account_job", lambda store, settings: {})
    closed = [{"firewall": "ufw", "first": 23, "last": last_closed}]
    secrets = AsyncMock(store=SimpleNamespace(cluster=None, nodes=[Node(description={"closed_ports": closed})]))
    settings = SimpleNamespace(dns_command="", profile="", dns_provider="", dns_credentials=DnsCredentials())
    with pytest.raises(client_process.Refused) as refused:
        await client_process.obtain(secrets, settings, ["a.test"], "")
    assert refused.value.why.startswith("no answer")
    assert refused.value.why.endswith("ufw allow 80/tcp") == is_named
