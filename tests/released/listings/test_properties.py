"""Rules that every list obeys, whatever earlier releases print."""

from collections import Counter

import pytest

from tests.released.listings import questions
from tests.released.listings.comparing import lasting
from tests.released.listings.marks import ON_THE_SHARED_SWARM, THOROUGH_IN_SOAK

pytestmark = ON_THE_SHARED_SWARM
# The length of a shortened ID.
_SHORT_ID = 12
# --quiet prints what other commands take, so it omits rows without a name, and the swarm in `volume backup ls`.
_NO_NAMES = {"", "(swarm)"}


def rows_of(listing, client, filters, may_be_cached):
    """Return each row's identity, with the number of such rows."""
    objects = listing.objects(client, filters, may_be_cached=may_be_cached)
    return Counter(tuple(str(row[name]) for name in listing.identity.split()) for row in objects)


def wrong_intersection(listing, client, pair):
    def find(may_be_cached):
        first, second, both = (rows_of(listing, client, filters, may_be_cached) for filters in (*zip(pair), pair))
        return [] if both == first & second else [f"{pair} lists {list(both)} instead of {list(first & second)}"]

    return lasting(find)


def formats_with_other_rows(listing, client, filters, *, only_quiet=False):
    """JSON has all fields and --quiet has one, so these two differ first if a field comes from another source."""
    names = listing.identity.split()
    identity = "\t".join(f"{{{{.{name}}}}}" for name in names)

    if status := client.ask(listing.question(filters, ("--format=json",)), may_be_cached=True).status:
        statuses = {client.ask(listing.question(filters, options)).status for options in [(), ("--quiet",)]}
        return [] if statuses == {status} else [f"{filters} is refused only in some formats"]

    def find(may_be_cached):
        def lines(*options):
            answer = client.ask(listing.question(filters, options), may_be_cached=may_be_cached)
            assert answer.status == 0, answer
            return answer.out.splitlines()

        def rows(template):
            return Counter(tuple(line.split("\t")[: len(names)]) for line in lines(f"--format={template}"))

        expected = rows_of(listing, client, filters, may_be_cached)
        # --quiet may print a name only once, and an ID in full.
        keys = {row[0][:_SHORT_ID] if names[0] == "ID" else row[0] for row in expected} - _NO_NAMES
        agrees = {"--quiet": {line[:_SHORT_ID] if names[0] == "ID" else line for line in lines("--quiet")} == keys}
        if not only_quiet:
            agrees |= {
                "the table": len(lines()[1:]) == expected.total(),
                "a short template": rows(identity) == expected,
                "a template with all fields": rows(listing.all_fields(client)) == expected,
            }
        return [f"with {filters}, {form} has other rows than JSON" for form, is_same in agrees.items() if not is_same]

    return lasting(find)


@pytest.mark.parametrize("listing", questions.LISTINGS, ids=str)
def test_each_filter_finds_a_row(listing, current):
    """Otherwise the other tests would compare empty lists."""
    assert listing.objects(current)
    assert [text for text in listing.matching_filters(current) if not listing.objects(current, [text])] == []


@pytest.mark.parametrize("listing", questions.LISTINGS, ids=str)
def test_filters_with_different_keys_give_the_intersection_of_their_rows(listing, current):
    for pair in listing.pairs(current):
        assert wrong_intersection(listing, current, pair) == []


@THOROUGH_IN_SOAK
@pytest.mark.parametrize("listing", questions.COMMANDS, ids=str)
def test_no_format_changes_which_rows_are_listed(listing, is_thorough, current):
    plain = listing.plain_selections(current)
    if listing.is_slow:
        selections = in_all_formats = plain[:2] if is_thorough else plain[1:2]
    elif is_thorough or listing.line == "volume ls":
        # The source of the volumes' rows depends on both the filters and the format.
        selections, in_all_formats = listing.selections(current, is_thorough=True), plain
    else:
        selections, in_all_formats = plain, [(), *zip(listing.matching_filters(current))]
    for filters in selections:
        assert formats_with_other_rows(listing, current, filters, only_quiet=filters not in in_all_formats) == []
