"""When an upstream name server counts as down."""

import pytest

from flota.base import conditions
from flota.overlay.dns.outages import Outages

TIMEOUTS = [(seconds, "") for seconds in (0, 5, 10, 15, 20)]


def after(failures, *, is_resolved=False):
    outages = Outages(iter([1000 + seconds for seconds, _ in failures]).__next__, "")
    for _, refused_name in failures:
        outages.missed("first", ["first", "second"], refused_name, is_resolved)
    return outages


@pytest.mark.parametrize(
    ("failures", "is_down"),
    [
        (TIMEOUTS, True),
        ([*TIMEOUTS[:4], (19, "")], False),
        ([*TIMEOUTS[:3], (30, "")], False),
        ([*TIMEOUTS[:4], (105, "")], True),
        ([*TIMEOUTS[:4], (106, "")], False),
        ([(5 * n, f"host{n}.domain{n % 2}.test") for n in range(20)], False),
        ([(5 * n, f"domain{n % 3}.test") for n in range(7)], False),
        ([(5 * n, f"domain{n % 3}.test") for n in range(8)], True),
    ],
)
def test_an_outage_needs_five_failures_in_twenty_seconds_that_no_broken_domain_explains(failures, is_down):
    after(failures)
    assert [found.degraded for found in conditions.listed()] == [True] * is_down


@pytest.mark.parametrize(
    ("is_resolved", "answering", "stays"), [(True, "second", True), (True, "first", False), (False, "second", False)]
)
def test_another_servers_answer_clears_only_an_outage_that_the_domain_may_have_caused(is_resolved, answering, stays):
    after(TIMEOUTS, is_resolved=is_resolved).answered(answering)
    assert bool(conditions.listed()) == stays
