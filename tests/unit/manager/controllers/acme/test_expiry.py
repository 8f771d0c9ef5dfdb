"""Problems and metrics report the expiry of the certificates that routes use."""

import time

from prometheus_client import CollectorRegistry

from flota.manager.metrics.store_gauges import CertificateMetrics
from flota.manager.store import LocalProposer, Store
from flota.specs.routing.reverse_proxy import CERTIFICATE, PURPOSE
from flota.v1.objects_pb2 import Secret, Service
from tests.certificates import certificate_for
from tests.unit.manager.problems.support import found

# Secret → host, and validity in days from now.
CERTIFICATES = {
    "short": ("short.org", (-4, 2)),
    "late": ("late.org", (-5, 1)),
    "year": ("year.org", (-345, 20)),
    "over": ("over.org", (-90, -1)),
    "early": ("early.org", (1, 90)),
    "last-year": ("shop.example.com", (-90, -1)),
    "this-year": ("*.example.com", (-89, 1)),
    "next-year": ("*.example.com", (0.5, 90)),
}


async def test_only_the_latest_certificate_of_a_host_is_reported() -> None:
    store, service, registry = Store(), Service(id="s"), CollectorRegistry()
    LocalProposer(store)
    for name, (host, days) in CERTIFICATES.items():
        secret = Secret(id=name)
        secret.spec.annotations.name, secret.spec.data = name, certificate_for(host, days=days)
        secret.spec.annotations.labels[PURPOSE] = CERTIFICATE
        await store.update(lambda tx, secret=secret: tx.create(secret))
        service.spec.routes.add(host=host.replace("*", "shop"))
    await store.update(lambda tx: tx.create(service))
    said = [one.text for one in await found(store, time.time(), "certificate-expires", "certificate-invalid")]
    expected = (
        "last-year expired", "over for over.org expired", "late for late.org ends", "year for year.org ends",
        "early for early.org is not valid before",
    )  # fmt: skip
    assert [sum(words in line for line in said) for words in expected] == [1] * len(said)

    metrics, name = CertificateMetrics(store, registry), "flota_certificate_expiry_timestamp_seconds"
    await metrics.poll()
    labels = {"host": "shop.example.com", "secret": "next-year"}
    assert round((registry.get_sample_value(name, labels) - time.time()) / 86400) == 90
    assert registry.get_sample_value(name, labels | {"secret": "last-year"}) is None
    await store.update(lambda tx: tx.remove(tx.services.get("s")))
    await metrics.poll()
    assert registry.get_sample_value(name, labels) is None
