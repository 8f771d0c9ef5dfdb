"""Which problems count as consequences of others, and how `flota status` lists them."""

import pytest

from flota.cli.commands.status import _listing, _problems
from flota.manager.problems import causes
from flota.manager.problems.catalogue import CODES
from flota.manager.problems.model import CRITICAL, WARNING, Subject
from flota.specs.messages.problems import by_urgency


def problem(code, name="web", stack="shop", **fields):
    return CODES[code].problem(Subject("service", name, stack=stack), name, "fix", **fields)


def test_the_tables_name_existing_codes():
    for table in (causes.SAME_OBJECT, causes.SAME_STACK):
        assert {code for key, values in table.items() for code in (key, *values)} <= CODES.keys()


def test_a_chain_is_listed_under_its_root_cause():
    chain = [problem("deploy-stalled", "shop"), problem("service-replicas", severity=CRITICAL), problem("volume-lost")]
    others = [problem("service-replicas", "api", ""), problem("deploy-stalled", "blog", "blog")]
    causes.link([*chain, *others])
    assert [line.partition(":")[0] for line in _listing(by_urgency([*others, *chain]), None)] == [
        "! critical volume-lost",
        "  ↳ critical service-replicas",
        "  ↳ warning deploy-stalled",
        "! warning service-replicas",
        "! warning deploy-stalled",
    ]


def test_a_failed_move_is_listed_under_an_unreadable_file_of_the_same_volume():
    cause = problem("volume-file-unreadable", "data")
    moves = [problem("volume-move-failed", name) for name in ("data", "other")]
    causes.link([cause, *moves])
    assert [move.cause for move in moves] == [cause.id, ""]


@pytest.mark.parametrize("flag", ["pending", "admin_only"])
def test_a_pending_or_admin_only_cause_does_not_hide_its_consequences(flag):
    cause, outage = problem("service-crashing"), problem("service-replicas", severity=CRITICAL)
    setattr(cause, flag, True)
    causes.link([cause, outage])
    assert (outage.cause, cause.severity) == ("", WARNING)


def test_one_of_two_problems_that_cause_each_other_remains_a_root_cause():
    outage = problem("service-replicas")
    both = [outage, problem("service-crashing", cause=outage.id)]
    causes.link(both)
    assert sum(not one.cause for one in both) == 1


def test_advice_of_one_code_does_not_hide_another_code():
    advice = [problem("volume-unprotected", f"db{number}") for number in range(5)]
    advice = by_urgency([*advice, problem("service-repeating"), problem("volume-anonymous")])
    assert [line.partition(":")[0] for line in _problems([], advice, everything=False)[4:]] == [
        *["i advice volume-unprotected"] * 3,
        "i advice volume-anonymous",
        "i advice service-repeating",
        "… and 2 more (--all)",
    ]
    assert len(_problems([], advice, everything=True)[4:]) == len(advice)
