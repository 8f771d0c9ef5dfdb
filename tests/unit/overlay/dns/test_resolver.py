"""Which records a task gets when several stacks, networks or starting tasks have a name."""

from random import Random

import pytest
from dnslib import DNSRecord

from flota.overlay.dns.resolver import Resolver
from flota.v1.network_options import CEDED_CLAIM
from tests.unit.overlay.inputs import Here, a_peer
from tests.unit.overlay.questions import question
from tests.unit.overlay.testbed import APP, BACK, changed, port, service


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
