"""Certificates for hosts in internal domains are issued and renewed automatically."""

from datetime import UTC, datetime
from random import Random

import pytest
from cryptography import x509

from flota.manager.certificates.certificate_info import Facts, read
from flota.manager.controllers.acme.loop import CertificateLoop
from flota.manager.operations import Operations
from flota.manager.store import LocalProposer, Store
from flota.v1.objects_pb2 import Cluster, Service

DAY = 86400.0


class Clock:
    def __init__(self) -> None:
        self.time = datetime.now(UTC).timestamp()

    def now(self) -> float:
        return self.time


async def test_internal_certificates_are_renewed_and_reissued_when_the_domains_change() -> None:
    store, clock = Store(), Clock()
    LocalProposer(store)
    cluster, service = Cluster(id="c"), Service(id="s")
    cluster.spec.internal_domains.append("lan")
    for host in ("shop.lan", "*.b.lan", "shop.example.com"):
        service.spec.routes.add(host=host)
    await store.update(lambda tx: (tx.create(cluster), tx.create(service)))
    loop = CertificateLoop(Operations(store, clock, Random(1)), "m1")

    async def certificates() -> dict[str, Facts]:
        while (wait := await loop._round()) == 0:
            pass
        assert wait is not None
        assert 0 < wait < 61 * DAY
        found = (secret.spec for secret in store.secrets if secret.spec.annotations.name.startswith("acme."))
        return {spec.annotations.name.removeprefix("acme."): read(spec.data) for spec in found}

    first = await certificates()
    assert first.keys() == {"shop.lan", "*.b.lan"}, "nobody is asked about the third"
    root = store.clusters.get("c").internal_root
    clock.time += 30 * DAY
    assert await certificates() == first
    clock.time += 31 * DAY
    second = await certificates()
    assert all(second[host].end > first[host].end + 50 * DAY for host in first)
    clock.time += 61 * DAY
    renewed = await certificates()
    assert all(renewed[host].end > second[host].end + 50 * DAY for host in first)
    assert store.clusters.get("c").internal_root == root, "clients trust it already"
    changed = Cluster()
    changed.CopyFrom(store.clusters.get("c"))
    changed.spec.internal_domains.append("example.com")
    await store.update(lambda tx: tx.update(changed))
    third = await certificates()
    assert third.keys() == {"shop.lan", "*.b.lan", "shop.example.com"}
    assert len({facts.issuer for facts in third.values()} | {second["shop.lan"].issuer}) == 2
    assert store.clusters.get("c").internal_root != root


@pytest.mark.parametrize("ahead", [2 * 3600.0, 40 * DAY, 5000 * DAY])
async def test_a_certificate_issued_under_a_fast_clock_is_replaced_under_the_same_root(ahead) -> None:
    store, clock = Store(), Clock()
    LocalProposer(store)
    cluster = Cluster(id="c", spec={"internal_domains": ["lan"]})
    service = Service(id="s", spec={"routes": [{"host": "shop.lan"}]})
    await store.update(lambda tx: (tx.create(cluster), tx.create(service)))
    loop, now = CertificateLoop(Operations(store, clock, Random(1)), "m1"), clock.time

    async def certificate_at(time: float) -> Facts:
        clock.time = time
        while await loop._round() == 0:
            pass
        return read(store.secrets.by_name("acme.shop.lan").spec.data)

    early = await certificate_at(now + ahead)
    corrected = await certificate_at(now)
    assert corrected.begin <= now < corrected.end
    assert corrected.issuer == early.issuer
    assert x509.load_pem_x509_certificate(store.cluster.internal_root).not_valid_before_utc.timestamp() <= now
    assert await certificate_at(100.0) == corrected, "a clock that says 1970 is the wrong one"
