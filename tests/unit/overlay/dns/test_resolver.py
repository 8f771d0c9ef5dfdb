"""Which records a task gets when several stacks, networks or starting tasks have a name."""

from ipaddress import ip_address
from random import Random

import pytest
from dnslib import DNSRecord

from flota.overlay.dns.resolver import Resolver, links_of, may_be_public
from flota.specs.networks.network_options import CEDED_CLAIM
from flota.v1.objects_pb2 import Task
from tests.unit.overlay.inputs import Here, a_change, a_peer
from tests.unit.overlay.questions import question
from tests.unit.overlay.testbed import APP, BACK, changed, port, service, task


def peer(host, name, **fields):
    addresses = f"10.0.1.{host}/24", f"fd00:1::{host}/64"
    return changed(a_peer("app", f"t{host}", 1, *addresses), **{"service_id": name, "service_name": name, **fields})


def resolver_of(*items):
    model = Here(APP, BACK, *items).model
    model.complete = True
    return Resolver(model, Random(1))


def ask(resolver, name, kind="A", **options):
    answer = resolver.answer(question(name, kind), ["unknown", "back", "app"], None, task_id="t5", **options)
    return answer and sorted(str(record.rdata) for record in DNSRecord.parse(answer).rr)


@pytest.mark.parametrize(
    ("own", "claims", "hosts"),
    [
        ("b", (1, 2), [7]),
        ("c", (1, 2), [6]),
        ("c", (2, 2), [6, 7]),
        ("c", (None, 9), [7]),
        ("c", (CEDED_CLAIM,) * 2, []),
    ],
)
def test_a_shared_name_leads_to_the_clients_stack_or_else_the_first_that_had_it(own, claims, hosts):
    items = [peer(5, "client", stack=own)]
    for host, stack, since in zip((6, 7), "ab", claims, strict=True):
        shared = {"stack": stack, "aliases": ["db"]}
        items += (
            peer(host, stack, slot=1, hostname="node", **shared),
            service(stack, APP, ports=[port(1)], name_claims=since and {"db": since, "": since}, **shared),
        )
    resolver = resolver_of(*items)
    for name in ("db", "tasks.db", "db.1", "db.app", "node"):
        assert ask(resolver, name) == ([f"10.0.1.{host}" for host in hosts] or None), name
    assert ask(resolver, "_80._tcp.db", "SRV") == ([f"0 1 80 t{host}." for host in hosts] or None)


def test_starting_tasks_are_seen_only_by_their_own_service_while_it_asks_for_them():
    starting = {"ready": False, "starting": True}
    resolver = resolver_of(
        peer(5, "web", **starting),
        peer(6, "web", ready=False),
        peer(7, "web", starting=True),
        peer(8, "db", **starting),
    )
    with resolver.with_starting_tasks("t5"):
        assert [ask(resolver, name) for name in ("tasks.web", "db")] == [["10.0.1.5", "10.0.1.7"], []]
    assert ask(resolver, "tasks.web") == ["10.0.1.7"]


def test_each_type_link_and_reverse_name_has_its_own_records():
    resolver = resolver_of(peer(6, "db"), service("db", APP, 100))
    both = ["10.0.1.100", "fd00:1::100"]
    assert [ask(resolver, "db", kind) for kind in ("A", "AAAA", "ANY", "MX")] == [both[:1], both[1:], both, []]
    links = {"sql": [("app", "db"), ("app", "db"), ("back", "db")], "db": [("app", "gone")]}
    assert [ask(resolver, name, links=links) for name in links] == [both[:1]] * 2
    reverse = {
        "100.1.0.10.in-addr.arpa": ["db.app."],
        "6.1.0.10.in-addr.arpa": ["t6.app."],
        "1.9.0.10.in-addr.arpa": None,
        "db": None,
    }
    assert {name: ask(resolver, name, "PTR") for name in reverse} == reverse


def test_a_link_a_stack_and_an_ipv6_address_lead_to_a_task():
    resolver = resolver_of(peer(6, "shop_db", aliases=["db"]))
    links = links_of(Task(networks=[{"network_id": "app", "links": ["DB:SQL"]}]))
    assert [ask(resolver, name, links=links) for name in ("sql", "db.shop")] == [["10.0.1.6"]] * 2
    assert [ask(resolver, name) for name in ("db.org", "db.0", "")] == [None] * 3
    assert ask(resolver, ip_address("fd00:1::6").reverse_pointer, "PTR") == ["t6.app."]
    for name in ("6.1.0.10.in-addr.test", ip_address("fd00:1::6").reverse_pointer.replace("arpa", "test")):
        assert ask(resolver, name, "PTR") is None


def test_answers_follow_a_changed_or_replaced_model():
    resolver = resolver_of(peer(6, "db"))
    assert ask(resolver, "db") == ["10.0.1.6"]
    resolver.use(resolver_of(peer(7, "db")).model)
    assert ask(resolver, "db") == ["10.0.1.7"]
    resolver.model.apply([a_change(peer(7, "db", ready=False))], complete=False)
    assert ask(resolver, "db") == []


def test_srv_records_are_shuffled_and_never_replaced_by_public_ones():
    resolver = resolver_of(peer(6, "db"), peer(7, "db"), service("db", APP, ports=[port(1)]), service("idle", APP))
    asked = question("db.app", "SRV")
    answers = {resolver.answer(asked, ["app"], None) for _ in range(10)}
    assert [may_be_public(asked, answer) for answer in answers] == [False, False]
    assert [ask(resolver, name, "SRV") for name in ("idle", "_80.tcp.db")] == [[], None]


@pytest.mark.parametrize("is_ready", [False, True])
def test_a_single_replica_finds_itself_once_under_its_services_name_while_it_runs(is_ready):
    resolver = resolver_of(peer(5, "web", ready=is_ready), service("web", APP, single_replica=True))
    own = ["10.0.1.5"]
    with resolver.with_own_name(changed(task("web5", BACK, APP), id="t5"), is_checked=False):
        assert (ask(resolver, "web"), ask(resolver, "tasks.web")) == (own, own * is_ready)
    assert ask(resolver, "web") == own * is_ready


@pytest.mark.parametrize(("host", "addresses"), [(100, ["10.0.1.5"]), (0, [])])
def test_a_checked_task_may_ask_for_its_service_before_it_is_a_peer(host, addresses):
    resolver = resolver_of(service("web", APP, host))
    resolver.add_own_name(changed(task("web5", APP), id="t5"), is_checked=True)
    assert ask(resolver, "web") == addresses


def test_a_standalone_container_keeps_its_name_against_another_stack():
    resolver = resolver_of(
        peer(5, "client", stack="a"),
        peer(6, "", task_name="db"),
        service("db", APP, 100, stack="b", name_claims={"db": 1}),
    )
    assert ask(resolver, "db") == ["10.0.1.6"]
