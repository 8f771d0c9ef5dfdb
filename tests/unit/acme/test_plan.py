"""Which host needs a certificate, and when."""

import pytest

from flota.manager.controllers.acme.facts import Facts, read
from flota.manager.controllers.acme.plan import Failure, Plan, hosts_of, plan
from flota.rpc.errors import InvalidArgument
from flota.v1.objects_pb2 import Service
from tests.certificates import certificate_for

DAY = 86400.0


def test_hosts_are_those_of_routes_without_wildcards() -> None:
    service = Service()
    for host in ("b.example.com", "*.example.com", "", "a.example.com", "b.example.com"):
        service.spec.routes.add(host=host)
    assert hosts_of([service, service]) == ["a.example.com", "b.example.com"]
    assert hosts_of([service], wildcards=True) == ["*.example.com", "a.example.com", "b.example.com"]


def test_a_certificate_is_renewed_after_two_thirds_of_its_life() -> None:
    ours = Facts(("a.example.com", "*.b.example.com"), 0.0, 90 * DAY)
    hosts = ["a.example.com", "x.b.example.com"]
    assert plan(hosts, [ours], {}, 59 * DAY) == Plan(wake_at=60 * DAY)
    assert plan(hosts, [ours], {}, 60 * DAY) == Plan("a.example.com")
    newer = Facts(("a.example.com",), 60 * DAY, 150 * DAY)
    assert plan(hosts, [newer, ours], {}, 60 * DAY) == Plan("x.b.example.com")
    assert plan(["c.example.com"], [ours], {}, 0) == Plan("c.example.com")
    assert plan([], [ours], {}, 0) == Plan()


def test_after_a_failure_a_host_waits_and_others_do_not() -> None:
    failures = {"a.example.com": Failure(1, 1000.0, "no")}
    assert plan(["a.example.com", "b.example.com"], [], failures, 1000) == Plan("b.example.com")
    assert plan(["a.example.com"], [], failures, 1000) == Plan(wake_at=1300)
    assert plan(["a.example.com"], [], failures, 1300) == Plan("a.example.com")
    tries, now = 0, 0.0
    while now < 3600:
        tries, now = tries + 1, Failure(tries + 1, now, "no").again_at
    assert tries < 5, "Let's Encrypt takes five an hour"
    assert Failure(99, 0.0, "no").again_at == DAY


def test_what_is_no_certificate_with_its_key_is_refused() -> None:
    one, other = certificate_for("a.example.com", "*.b.example.com"), certificate_for("b.example.com")
    facts = read(one)
    assert facts.covers("a.example.com")
    assert facts.covers("x.b.example.com")
    assert not facts.covers("x.a.example.com")
    mark = b"-----BEGIN PRIVATE"
    for wrong, said in (
        (b"hello", "no PEM certificate found"),
        (one.partition(mark)[0], "private key is missing"),
        (one.partition(mark)[0] + mark + other.partition(mark)[2], "private key is not the certificate's"),
    ):
        with pytest.raises(InvalidArgument, match=said):
            read(wrong)
