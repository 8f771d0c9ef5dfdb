"""A task's DNS server on loopback sockets, and the names that it saves."""

import asyncio
import socket
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from random import Random

import pytest
from dnslib import DNSRecord

from flota.overlay.desired.assignments import Model
from flota.overlay.dns import wire
from flota.overlay.dns.resolver import Resolver
from flota.overlay.dns.saved_names import SavedNames
from flota.overlay.dns.server import Server
from flota.overlay.dns.sockets import Sockets
from flota.overlay.dns.task_servers import TaskServers
from flota.overlay.dns.upstream import HostConfiguration, Upstream
from flota.v1.dispatcher_pb2 import AssignmentChange
from flota.v1.objects_pb2 import Task
from tests.unit.overlay.dns.support import a_model, ask, serving


@asynccontextmanager
async def client_of_server(nameservers=(), **behaviour):
    """Yield a socket that is connected to a server, and the upstream server, which is resolv.conf's default."""
    model = a_model(("n1", "web", "10.0.1.5/24"), ("n1", "mail.example.org", "10.0.1.6/24"))
    datagram, client = (socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) for _ in range(2))
    datagram.bind(("127.0.0.1", 0))
    client.connect(datagram.getsockname())
    async with serving("127.0.0.1", **behaviour) as (upstream, port), asyncio.timeout(30):
        sockets, host = Sockets(datagram, None, has_uplink=True), HostConfiguration(Path("/dev/null"))
        server = Server(sockets, ["n1"], nameservers, Resolver(model, Random(1)), Upstream(port=port), host)
        try:
            yield client, upstream
        finally:
            client.close()
            await server.close()


async def next_answer(client):
    answer = DNSRecord.parse(await asyncio.get_running_loop().sock_recv(client, 4096))
    return answer.header.rcode, len(answer.rr)


@pytest.mark.parametrize(
    ("name", "kind", "records"),
    [
        ("mail.example.org", "TXT", 1),
        ("_imap._tcp.mail.example.org", "SRV", 1),
        ("mail.example.org", "AAAA", 0),
        ("tasks.web", "TXT", 0),
        ("_imap._tcp.web", "SRV", 0),
    ],
)
async def test_a_real_domain_keeps_all_records_but_its_addresses(name, kind, records):
    async with client_of_server(["127.0.0.1"]) as (client, _):
        client.send(DNSRecord.question(name, kind).pack())
        assert await next_answer(client) == (wire.NOERROR, records)


async def test_an_upstream_server_cannot_deny_a_name_of_the_swarm():
    async with client_of_server(tamper=lambda answer: answer[:3] + b"\x83" + answer[4:]) as (client, _):
        client.send(DNSRecord.question("web.app", "MX").pack())
        assert await next_answer(client) == (wire.NOERROR, 0)


async def test_queries_beyond_the_limit_are_not_refused(monkeypatch):
    monkeypatch.setattr("flota.overlay.dns.server._WAITING", 5)
    monkeypatch.setattr("flota.overlay.dns.upstream._IN_FLIGHT", 2)
    async with client_of_server() as (client, _):
        for number in range(10):
            client.send(DNSRecord.question(f"site{number}.test").pack())
        assert [await next_answer(client) for _ in range(5)] == [(wire.NOERROR, 1)] * 5


def test_saved_names_are_current_and_small_and_have_no_secrets(tmp_path, monkeypatch):
    monkeypatch.setattr("flota.overlay.dns.saved_names._MIN_GROWTH", 0)
    model, saved = a_model(("n1", "web", "10.0.1.5/24")), SavedNames(tmp_path)
    assert not saved.load().complete
    [peer], secret = model.peers("n1"), AssignmentChange(secret={"spec": {"data": b"password"}})
    for action in [AssignmentChange.ACTION_REMOVE, AssignmentChange.ACTION_UPDATE] * 20:
        changes = [AssignmentChange(action=action, peer=peer), secret]
        model.apply(changes, complete=False)
        saved.save(model, changes, complete=False)
        assert ask(saved.load(), "web", networks=["n1"]) == ask(model, "web", networks=["n1"])
        assert b"password" not in (tmp_path / "dns-names").read_bytes()
    assert (tmp_path / "dns-names").stat().st_size < 500


def test_a_network_that_the_last_worker_did_not_save_has_no_saved_names(tmp_path):
    SavedNames(tmp_path).save(a_model(("n1", "web", "10.0.1.6/24")), [], complete=True)
    servers = TaskServers(tmp_path, Model(), None, HostConfiguration(Path("/dev/null")))
    servers.follow([AssignmentChange(network={"id": "bridge", "local": True})], complete=False)
    assert servers.has_saved_names(Task(networks=[{"network_id": "n1"}]))
    assert not servers.has_saved_names(Task(networks=[{"network_id": "n1"}, {"network_id": "bridge"}]))


@pytest.mark.parametrize("worker_stops", [False, True])
async def test_a_single_replica_resolves_itself_while_it_has_no_controller(tmp_path, worker_stops):
    model = a_model(("n1", "db", "10.0.1.7/24"))
    web = {"network_id": "n1", "service_id": "web", "service_name": "web", "virtual_ip": "10.0.1.99/24"}
    model.apply([AssignmentChange(service=web | {"single_replica": True})], complete=False)
    SavedNames(tmp_path).save(model, [], complete=True)
    servers = TaskServers(tmp_path, Model(), None, HostConfiguration(Path("/dev/null")))
    task = Task(id="t1", service_id="web", slot=1, networks=[{"network_id": "n1", "addresses": ["10.0.1.1/24"]}])
    datagram, client = (socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) for _ in range(2))
    datagram.bind(("127.0.0.1", 0))
    with client:
        client.sendto(DNSRecord.question("web").pack(), datagram.getsockname())
        servers.resume(task, Sockets(datagram, None, has_uplink=True))
        if worker_stops:
            with suppress(asyncio.CancelledError), servers.resolver.with_own_name(task, is_checked=False):
                raise asyncio.CancelledError
        answer = DNSRecord.parse(await asyncio.get_running_loop().sock_recv(client, 4096))
    await servers.stop_all()
    assert [str(record.rdata) for record in answer.rr] == ["10.0.1.1"]


def test_saved_names_are_private_and_a_full_assignment_keeps_only_local_networks(tmp_path):
    model = a_model(("n1", "web", "10.0.1.5/24"))
    servers = TaskServers(tmp_path, model, None, None)
    servers.follow([], complete=True)
    model.local = {"bridge"}
    for changes, complete in (
        ([AssignmentChange(network={"id": "bridge", "local": True})], False),
        ([AssignmentChange(network={"id": "n2"})], True),
    ):
        model.apply(changes, complete)
        servers.follow(changes, complete)
        assert SavedNames(tmp_path).load().networks == model.networks
    assert (SavedNames(tmp_path).load().local, (tmp_path / "dns-names").stat().st_mode & 0o777) == ({"bridge"}, 0o600)


@pytest.mark.parametrize("has_saved", [False, True])
def test_a_change_before_the_first_full_assignment_only_adds_to_saved_names(tmp_path, has_saved):
    if has_saved:
        SavedNames(tmp_path).save(a_model(), [], complete=True)
    TaskServers(tmp_path, Model(), None, None).follow([AssignmentChange(network={"id": "new"})], complete=False)
    assert list(SavedNames(tmp_path).load().networks) == ["n1", "n2", "new"] * has_saved


def test_names_that_missed_a_change_are_removed_and_then_saved_in_full(tmp_path):
    model, saved, changes = a_model(), SavedNames(tmp_path), [AssignmentChange(network={"id": "new"})]
    saved.save(model, [], complete=True)
    model.apply(changes, complete=False)
    (tmp_path / "dns-names.new").mkdir()
    saved.save(model, changes, complete=True)
    assert not saved.load().complete
    (tmp_path / "dns-names.new").rmdir()
    saved.save(model, [], complete=False)
    assert saved.load().networks == model.networks


@pytest.mark.parametrize(("name", "records"), [("web.app", 0), ("web.0.t0", 0), ("mail.example.org", 1)])
async def test_only_a_declared_domain_waits_for_a_slow_server(name, records, monkeypatch):
    monkeypatch.setattr("flota.overlay.dns.server._OWN_NAME_WAIT", 0)
    async with client_of_server(["127.0.0.1"], missed=1) as (client, _):
        client.send(DNSRecord.question(name, "TXT").pack())
        assert await next_answer(client) == (wire.NOERROR, records)


async def test_no_name_of_the_swarm_waits_for_a_dead_server_until_it_has_answered_again(monkeypatch):
    monkeypatch.setattr("flota.overlay.dns.server._OWN_NAME_WAIT", 0)
    async with client_of_server(["127.0.0.1"], missed=2) as (client, _):
        with monkeypatch.context() as patch:
            patch.setattr("flota.overlay.dns.upstream.TIMEOUT", 0.2)
            client.send(DNSRecord.question("site.test").pack())
            assert await next_answer(client) == (wire.SERVFAIL, 0)
        for name, records in (("mail.example.org", 0), ("site.test", 1), ("mail.example.org", 1)):
            client.send(DNSRecord.question(name, "MX").pack())
            assert await next_answer(client) == (wire.NOERROR, records)
