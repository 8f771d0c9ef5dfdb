"""Which certificate the reverse proxy serves for a host, and when its expiry is announced."""

import pytest

from flota.manager.ca.certificates import create_root
from flota.rpc.auth.site_certificates import HANDOVER, ByHost, Summary, normalized, preference, summary, warning_time
from tests.certificates import certificate_for

DAY = 86400
HOST = "www.example.com"
EXACT = Summary((HOST,), begin=10 * DAY, end=18 * DAY)
WILDCARD = Summary(("*.example.com",), begin=0, end=365 * DAY)


@pytest.mark.parametrize(
    ("now", "served"),
    [
        (EXACT.begin - 1, WILDCARD),
        (EXACT.begin, EXACT),
        (EXACT.end - HANDOVER - 1, EXACT),
        (EXACT.end - HANDOVER, WILDCARD),
    ],
)
def test_the_hosts_own_certificate_is_served_until_shortly_before_it_expires(now, served):
    assert max((WILDCARD, EXACT), key=lambda one: preference(one, HOST, now)) == served


def test_warnings_cover_the_last_quarter_of_the_life_and_at_most_three_weeks():
    assert warning_time(EXACT) == EXACT.end - 2 * DAY
    assert warning_time(WILDCARD) == WILDCARD.end - 21 * DAY


def test_a_pasted_bundle_is_stored_as_canonical_pem_with_its_key_last():
    certificate, key = create_root()
    pasted = b"Bag Attributes\n" + key.replace(b"\n", b"\r\n") + certificate.replace(b"\n", b"\n\n")
    assert normalized(pasted) == certificate + key


def test_a_host_is_covered_by_its_own_certificate_and_by_the_wildcard_of_its_parent():
    index = ByHost([WILDCARD, EXACT])
    assert [index.covering(host) for host in (HOST, "a.example.com", f"a.{HOST}")] == [
        [EXACT, WILDCARD],
        [WILDCARD],
        [],
    ]


def test_only_a_certificate_that_names_a_host_has_a_summary():
    assert summary(certificate_for(HOST)).names == (HOST,)
    assert summary(create_root()[0]) is None
