"""The certificate loop with a DNS provider, against Pebble and BIND on loopback. The test controls the loop's clock."""

import asyncio
import sys

import pytest
from structlog.testing import capture_logs

from flota.base.background import cancel
from flota.manager.certificates.certificate_info import read
from flota.manager.controllers.acme import client_process
from flota.specs.routing.reverse_proxy import CERTIFICATE, DNS, ISSUER, PURPOSE
from tests.certificates import certificate_for
from tests.cluster.reverse_proxy.acme_leader import DAY, Leader
from tests.cluster.reverse_proxy.bind import KEY, bind
from tests.cluster.reverse_proxy.cloudflare import cloudflare
from tests.cluster.reverse_proxy.pebble import pebble
from tests.cluster.waiting import wait_until

pytestmark = [pytest.mark.timeout(240), pytest.mark.needs("bind", "pebble")]
NAME, WILDCARD, RECORD = "example.com", "*.example.com", "_acme-challenge.example.com"
# The real client, with BIND's port in place of port 53.
CLIENT = """
import functools, dns.query, dns.resolver
from flota.manager.controllers.acme import client, dns_zones
dns.resolver.default_resolver = resolver = dns.resolver.Resolver(configure=False)
resolver.nameservers, resolver.port, dns_zones.LIMIT = ["127.0.0.1"], {port}, {limit}
dns.query.tcp = functools.partial(dns.query.tcp, port={port})
client.main()
"""


def use_client(monkeypatch, names, limit=120):
    monkeypatch.setattr(client_process, "_CLIENT", (sys.executable, "-c", CLIENT.format(port=names.port, limit=limit)))


@pytest.fixture
def names(tmp_path, monkeypatch):
    with bind(tmp_path / "bind") as names:
        use_client(monkeypatch, names)
        yield names


@pytest.fixture
def server(tmp_path, names):
    with pebble(tmp_path / "pebble", 90 * DAY, resolver=f"127.0.0.1:{names.port}") as server:
        yield server


@pytest.fixture
def api(tmp_path, names):
    with cloudflare(tmp_path, names) as api:
        yield api


async def leader_with(server, provider, credentials, *hosts):
    leader = await Leader.of(*hosts)
    await leader.add("dns", credentials, {PURPOSE: DNS})
    await leader.configure(server, dns_provider=provider)
    return leader


def ddns(key=KEY):
    return f"LEXICON_DDNS_DDNS_SERVER=127.0.0.1\nLEXICON_DDNS_AUTH_TOKEN=hmac-sha256:flota:{key}\n".encode()


async def test_a_wrong_token_waits_and_the_right_one_gets_a_name_and_its_wildcard_in_one_order(server, names, api):
    names.change("add", RECORD, 1, "TXT", "of-another-client")
    leader = await leader_with(server, "cloudflare", api.credentials("wrong/token+1"), WILDCARD, NAME)
    with capture_logs() as logs:
        assert 200 < await leader.settle() <= 300
    assert f'cloudflare did not set {RECORD}: it answers 403: {{"success": false' in leader.problems[WILDCARD]
    assert "Invalid access token: Bearer (hidden)" in leader.problems[WILDCARD]
    assert "wrong/token" not in f"{logs} {leader.store.cluster}"
    assert server.requests("Added order") == 2, "one for each host"

    await leader.add("dns2", api.credentials(), {PURPOSE: DNS})
    await leader.settle()
    assert sorted(read(leader.data(f"acme.{WILDCARD}")).names) == [WILDCARD, NAME]
    assert (server.requests("Added order"), leader.problems) == (3, {})
    assert (names.texts(RECORD), api.records) == (["of-another-client"], {})
    assert not leader.store.cluster.challenge_records
    assert api.hosts == {"api.cloudflare.com:443"}


async def test_a_record_that_is_not_served_is_not_validated_and_any_leader_removes_it(server, names, api, monkeypatch):
    api.is_serving = False
    leader = await leader_with(server, "cloudflare", api.credentials(), WILDCARD)
    order = asyncio.create_task(leader.settle())
    await asyncio.to_thread(wait_until, lambda: api.records, "the record is set", 120)
    await cancel(order)
    await leader.configure(dns_provider="")
    leader.loop = leader.new_loop()
    await leader.settle()
    assert not api.records

    use_client(monkeypatch, names, limit=0)
    await leader.configure(dns_provider="cloudflare")
    await leader.settle()
    assert leader.problems[WILDCARD] == f"the record {RECORD} was set, but after 0 s it is not on ns.test"
    assert (server.requests("POST /chalZ"), api.records) == (0, {})


async def test_the_cname_of_a_wildcard_is_not_followed_and_a_name_keeps_its_own_certificate(server, names):
    names.change("add", WILDCARD, 1, "CNAME", "nodes.example.org.")
    # dnssec-keygen writes a long key with a space.
    leader = await leader_with(server, "ddns", ddns(f"{KEY[:20]} {KEY[20:]}"), WILDCARD, NAME)
    await leader.add("own", certificate_for(NAME), {PURPOSE: CERTIFICATE})
    await leader.settle()
    assert leader.problems == {}
    assert list(read(leader.data(f"acme.{WILDCARD}")).names) == [WILDCARD]
    assert names.texts(RECORD) == []


@pytest.mark.parametrize(
    ("credentials", "host", "why"),
    [
        (ddns(KEY.swapcase()), WILDCARD, "didn't like the signature"),
        (ddns(), "*.example.org", "the server answers REFUSED"),
        (b"TOKEN=a", WILDCARD, "sets any of LEXICON_DDNS_AUTH_TOKEN, LEXICON_DDNS_DDNS_SERVER"),
        (ddns().replace(b"127.0.0.1", b"ns.test"), WILDCARD, "LEXICON_DDNS_DDNS_SERVER must be an IP address"),
        (ddns().replace(b"hmac-sha256:flota:", b""), WILDCARD, "AUTH_TOKEN must be ALGORITHM:KEY_NAME:KEY"),
    ],
    ids=["key", "zone", "variables", "server", "token"],
)
async def test_a_refused_update_names_its_cause_and_its_removal_ends_after_a_day(server, credentials, host, why):
    leader = await leader_with(server, "ddns", credentials, host)
    await leader.settle()
    assert why in leader.problems[host]
    assert len(leader.store.cluster.challenge_records) == 1
    await leader.configure(dns_provider="")
    leader.ahead = DAY + 1
    await leader.settle()
    assert not leader.store.cluster.challenge_records


@pytest.mark.parametrize("way", [{"dns_provider": "ddns"}, {"dns_command": "/bin/true"}], ids=["provider", "command"])
async def test_a_stored_secret_that_cannot_be_read_fails_the_order(way):
    leader = await Leader.of(WILDCARD)
    await leader.add("old", "TOKEN=example\r\n".encode("utf-16"), {PURPOSE: DNS})
    await leader.configure(server_url="https://127.0.0.1:1/dir", **way)
    assert 200 < await leader.settle() <= 300
    assert leader.problems[WILDCARD].startswith("secret old: the credentials cannot be read: it is not text in UTF-8")


@pytest.mark.parametrize(("hosts", "stays"), [((WILDCARD, NAME), True), ((WILDCARD,), False)])
async def test_a_replaced_wildcard_stays_while_its_parent_name_needs_it(hosts, stays):
    leader = await Leader.of(*hosts)
    await leader.add("due", certificate_for(NAME, WILDCARD, days=(-80, 10)), {PURPOSE: CERTIFICATE, ISSUER: "acme"})
    await leader.add("own", certificate_for(WILDCARD, days=(-1, 89)), {PURPOSE: CERTIFICATE})
    await leader.settle()
    assert ("due" in leader.names) == stays
