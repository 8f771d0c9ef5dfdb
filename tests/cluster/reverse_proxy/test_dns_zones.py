"""The wait for a record, in a zone with several servers on loopback."""

import socket
from contextlib import ExitStack

import dns.resolver
import pytest
from dns.nameserver import Do53Nameserver

from flota.manager.controllers.acme import dns_zones
from tests.cluster.reverse_proxy.bind import bind

pytestmark = [pytest.mark.timeout(120), pytest.mark.needs("bind")]
ZONE, RECORD, SECOND = "example.com", "_acme-challenge.example.com", "ns2.example.com"


@pytest.fixture
def names(tmp_path, monkeypatch):
    """The first server, which has the record."""
    with bind(tmp_path / "first") as names:
        resolver = dns.resolver.Resolver(configure=False)
        resolver.port, resolver.nameservers, resolver.timeout, resolver.lifetime = names.port, ["127.0.0.1"], 0.4, 1.0
        monkeypatch.setattr(dns.resolver, "default_resolver", resolver)
        monkeypatch.setattr(dns_zones, "LIMIT", 0)
        names.change("add", SECOND, 1, "A", "127.0.0.2")
        names.change("add", ZONE, 1, "NS", f"{SECOND}.")
        names.change("add", RECORD, 1, "TXT", "value")
        yield names


def test_a_server_that_lags_is_awaited_and_one_that_is_down_is_not(names, tmp_path, monkeypatch):
    dns_zones.wait_until_served(ZONE, RECORD, "value")
    with bind(tmp_path / "second") as second:
        ports = {"ns.test.": names.port, f"{SECOND}.": second.port}
        monkeypatch.setattr(dns_zones, "_addresses", lambda server: [Do53Nameserver("127.0.0.1", ports[server])])
        with pytest.raises(dns_zones.DnsError, match=f"is not on {SECOND}$"):
            dns_zones.wait_until_served(ZONE, RECORD, "value")
        second.change("add", RECORD, 1, "TXT", "value")
        dns_zones.wait_until_served(ZONE, RECORD, "value")


def test_a_server_is_asked_at_each_address(names, monkeypatch):
    silent = ["127.0.0.2", "127.0.0.3", "127.0.0.4"]
    with ExitStack() as sockets:
        for address in silent:
            sockets.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind((address, names.port))
        monkeypatch.setattr(dns_zones, "_addresses", lambda _: [*silent, names.address])
        dns_zones.wait_until_served(ZONE, RECORD, "value")
        monkeypatch.setattr(dns_zones, "_addresses", lambda _: silent[:1])
        with pytest.raises(dns_zones.DnsError, match="no server of the zone"):
            dns_zones.wait_until_served(ZONE, RECORD, "value")
