"""A certificate that was issued while the clock was ahead stays valid when the clock is corrected."""

import datetime
from random import Random

import pytest
from cryptography import x509

from flota.manager.access import user_certificates
from flota.manager.ca.certificates import NODE_LIFE, Signer, create_request, create_root, cross_sign
from flota.node.certificate import is_good
from flota.node.cluster_sync import renewal_time
from flota.rpc.auth.authentication import CertificateAuthenticator
from flota.rpc.auth.callers import Trust
from flota.rpc.auth.tokens import JoinToken, join_authority
from flota.rpc.auth.x509_facts import validity
from flota.v1.objects_pb2 import Cluster
from flota.v1.types_pb2 import NodeRole
from flota.v1.users_pb2 import User

NOW = datetime.datetime.now(datetime.UTC)
ROOT, KEY = create_root()
AHEAD = [datetime.timedelta(hours=2), datetime.timedelta(days=60), datetime.timedelta(days=3650)]
BEHIND = datetime.timedelta(minutes=59)


def issued(now, former=b"", role=NodeRole.NODE_ROLE_MANAGER):
    return Signer(ROOT, KEY).sign(create_request()[0], "n1", role, "c1", former=former, now=now)


@pytest.mark.parametrize("ahead", AHEAD)
def test_a_certificate_issued_under_a_fast_clock_is_accepted_under_the_right_clock(ahead):
    chain = issued(NOW + ahead)
    assert is_good(x509.load_pem_x509_certificate(chain), NOW)
    assert CertificateAuthenticator(lambda: Trust(ROOT), lambda: NOW)(chain).node_id == "n1"


@pytest.mark.parametrize("ahead", AHEAD)
def test_a_later_certificate_still_counts_as_newer_and_is_renewed_before_it_expires(ahead):
    first = issued(NOW + ahead)
    demoted = issued(NOW, former=first, role=NodeRole.NODE_ROLE_WORKER)
    assert validity(demoted)[0] > validity(first)[0]
    assert NOW < renewal_time(x509.load_pem_x509_certificate(demoted), Random(1)) < validity(demoted)[1]


def test_renewal_times_follow_the_lifetime_and_ignore_the_backdated_start():
    chain, now, rng = b"", NOW, Random(1)
    for _ in range(5):
        chain = issued(now, former=chain)
        due = renewal_time(x509.load_pem_x509_certificate(chain), rng)
        assert 0.49 < (due - now) / NODE_LIFE < 0.81
        now = due


@pytest.mark.parametrize("ahead", AHEAD)
def test_a_user_certificate_stays_valid_and_is_due_after_a_third_of_its_lifetime(ahead):
    cluster, user, at = Cluster(id="c1", root_ca={"certificate": ROOT, "private_key": KEY}), User(name="a"), NOW + ahead
    certificate = user_certificates.parse(user_certificates.issue(cluster, user, create_request()[0], at.timestamp()))
    assert is_good(certificate, NOW)
    due = [user_certificates.is_due(cluster, user, certificate, (at + NODE_LIFE * n).timestamp()) for n in (0.3, 0.35)]
    assert due == [False, True]


@pytest.mark.parametrize("year", [1971, 2020, 2100])
def test_a_join_tokens_ca_certificate_is_valid_in_any_year(year):
    authority = x509.load_pem_x509_certificate(join_authority(JoinToken.make(ROOT)))
    assert is_good(authority, datetime.datetime(year, 1, 1, tzinfo=datetime.UTC))


def test_a_root_is_valid_under_a_clock_that_is_years_behind():
    root, _ = create_root()
    for certificate in (root, cross_sign(root, ROOT, KEY)):
        assert is_good(x509.load_pem_x509_certificate(certificate), datetime.datetime(2021, 1, 1, tzinfo=datetime.UTC))


def test_roots_are_valid_at_once_under_a_clock_that_is_before_their_usual_start(monkeypatch):
    monkeypatch.setattr("flota.manager.ca.certificates.EARLIEST", NOW + datetime.timedelta(days=365))
    root, _ = create_root()
    for certificate in (root, cross_sign(root, ROOT, KEY)):
        assert is_good(x509.load_pem_x509_certificate(certificate), datetime.datetime.now(datetime.UTC) - BEHIND)


def test_a_certificate_is_valid_under_a_slow_clock_whenever_its_former_one_starts():
    former = issued(NOW + datetime.timedelta(days=60))
    chain = Signer(ROOT, KEY).sign(create_request()[0], "n1", NodeRole.NODE_ROLE_WORKER, "c1", former=former, now=NOW)
    assert is_good(x509.load_pem_x509_certificate(chain), NOW - BEHIND)


def test_a_user_certificate_lasts_at_least_an_hour():
    *_, end = Signer(ROOT, KEY).sign_user(create_request()[0], "ann", "c1", datetime.timedelta(seconds=1), NOW)
    assert end == NOW + datetime.timedelta(hours=1)
