"""Which host needs a certificate, and when."""

from collections.abc import Iterable
from dataclasses import replace

import pytest

from flota.manager.certificates.certificate_info import Facts, read
from flota.manager.controllers.acme.plan import CertificatePlan, Failure, hosts_of, next_check, plan, time_in_window
from flota.rpc.errors import InvalidArgument
from flota.v1.objects_pb2 import Service
from flota.v1.routes_pb2 import HttpRoute
from tests.certificates import certificate_for

DAY = 86400.0


def test_hosts_of_lists_route_hosts_and_omits_wildcards_by_default() -> None:
    service = Service()
    for host in ("b.example.com", "*.example.com", "", "a.example.com", "b.example.com"):
        service.spec.routes.add(host=host)
    assert hosts_of([service, service]) == ["a.example.com", "b.example.com"]
    assert hosts_of([service], wildcards=True) == ["*.example.com", "a.example.com", "b.example.com"]


def test_a_certificate_is_renewed_after_two_thirds_of_its_life() -> None:
    ours = Facts(("a.example.com", "*.b.example.com"), 0.0, 90 * DAY)
    hosts = ["a.example.com", "x.b.example.com"]
    assert plan(hosts, [ours], {}, 59 * DAY) == CertificatePlan(wake_at=60 * DAY)
    assert plan(hosts, [ours], {}, 60 * DAY) == CertificatePlan("a.example.com")
    newer = Facts(("a.example.com",), 60 * DAY, 150 * DAY)
    assert plan(hosts, [newer, ours], {}, 60 * DAY) == CertificatePlan("x.b.example.com")
    assert plan(["c.example.com"], [ours], {}, 0) == CertificatePlan("c.example.com")
    assert plan([], [ours], {}, 0) == CertificatePlan()


def test_a_failed_host_backs_off_without_delaying_others() -> None:
    failures = {"a.example.com": Failure(1, 1000.0, "no")}
    assert plan(["a.example.com", "b.example.com"], [], failures, 1000) == CertificatePlan("b.example.com")
    assert plan(["a.example.com"], [], failures, 1000) == CertificatePlan(wake_at=1300)
    assert plan(["a.example.com"], [], failures, 1300) == CertificatePlan("a.example.com")
    assert Failure(99, 0.0, "no").again_at == DAY


def failed_attempts(requests: Iterable[int], life: float = 0.0) -> list[float]:
    """Return the minutes at which a host fails during five hours, if a user asks for attempts at these minutes."""
    requested, failure, minutes = set(requests), Failure(1, 0.0, "no", life=life), [0.0]
    for minute in range(1, 300):
        if minute in requested:
            failure = replace(failure, requested_at=60.0 * minute)
        if failure.again_at <= 60 * minute:
            failure = Failure(1, 60.0 * minute, "no", life=life).after(failure)
            minutes.append(minute)
    return minutes


def test_a_first_request_is_served_at_once_and_restarts_the_backoff() -> None:
    assert failed_attempts([]) == [0, 5, 15, 35, 75, 155]
    for minute in range(1, 300):
        assert minute in failed_attempts([minute])
    assert failed_attempts([250])[-3:] == [250, 255, 265]


@pytest.mark.parametrize("every", [1, 7, 13, 25, 61])
@pytest.mark.parametrize("life", [0.0, 6 * DAY])
def test_the_hourly_limit_holds_however_often_a_user_asks(every: int, life: float) -> None:
    for start in range(1, 100):
        minutes = failed_attempts(range(start, 300, every), life)
        # Only a first request after the fourth automatic attempt can be an hour's fifth failure.
        most = 5 if 35 < start < 65 else 4
        assert all(later - first >= 60 for first, later in zip(minutes, minutes[most:], strict=False))


def test_automatic_attempts_leave_one_for_a_second_request() -> None:
    assert failed_attempts([2, 30])[:4] == [0, 2, 7, 30]


def test_the_hourly_limit_does_not_delay_a_certificate_that_lasts_an_hour() -> None:
    assert failed_attempts([], life=3600)[:6] == [0, 2, 4, 6, 8, 10]


def test_a_request_does_not_shorten_the_servers_pause() -> None:
    assert Failure(1, 0.0, "no", retry_after=900, requested_at=1.0).again_at == 900


def test_invalid_certificates_and_keys_are_refused() -> None:
    one, other = certificate_for("a.example.com", "*.b.example.com"), certificate_for("b.example.com")
    facts = read(one)
    assert facts.covers("a.example.com")
    assert facts.covers("x.b.example.com")
    assert not facts.covers("x.a.example.com")
    mark = b"-----BEGIN PRIVATE"
    for wrong, said in (
        (certificate_for("a.example.com", rsa_bits=1024), "at least 2048 bits"),
        (b"hello", "no PEM certificate found"),
        (one.partition(mark)[0], "private key is missing"),
        (one.partition(mark)[0] + mark + other.partition(mark)[2], "private key is not the certificate's"),
    ):
        with pytest.raises(InvalidArgument, match=said):
            read(wrong)


def test_hosts_whose_tls_terminates_elsewhere_get_no_certificate() -> None:
    service, traefik = Service(), Service()
    service.spec.routes.add(host="own.example.com")
    service.spec.routes.add(host="db.example.com", protocol=HttpRoute.PROTOCOL_PASSTHROUGH)
    service.spec.routes.add(host="labels.example.com").router.name = "web"
    traefik.spec.endpoint.ports.add(published_port=443, target_port=443)
    assert hosts_of([service]) == ["labels.example.com", "own.example.com"]
    assert hosts_of([service, traefik]) == ["own.example.com"]


def test_a_six_day_certificate_is_renewed_early_and_retried_often() -> None:
    short = Facts(("a.example.com",), 0.0, 6 * DAY)
    assert short.renew_at == 3 * DAY
    assert Failure(99, 0.0, "no", life=short.life).again_at == 3 * 3600
    assert replace(short, advised_at=4 * DAY).renew_at == 4 * DAY
    assert replace(short, advised_at=7 * DAY).renew_at == 3 * DAY, "advice must not let it expire"


def test_the_servers_retry_and_renewal_times_are_followed_within_bounds() -> None:
    assert Failure(1, 0.0, "no", retry_after=20).again_at == 20
    assert Failure(1, 0.0, "no", retry_after=2 * DAY).again_at == 2 * DAY
    assert Failure(11, 0.0, "no", retry_after=1).again_at == 1024
    assert [next_check(0, said) for said in (0, 1, 7200, 9 * DAY)] == [6 * 3600, 60, 7200, DAY]
    assert {int(time_in_window(f"key.{serial}", 10, 20)) for serial in range(200)} == set(range(10, 20))


def test_hosts_from_labels_get_no_certificate_while_traefik_runs_in_host_mode() -> None:
    app, proxy = Service(), Service()
    app.spec.routes.add(host="a.test").router.name = "r"
    port = proxy.spec.endpoint.ports.add(published_port=443)
    port.publish_mode = port.PUBLISH_MODE_HOST
    assert hosts_of([app, proxy]) == ["a.test"]
    proxy.spec.task.container.image = "traefik:3"
    assert hosts_of([app, proxy]) == []
