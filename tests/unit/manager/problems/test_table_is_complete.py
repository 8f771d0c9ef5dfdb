"""Every code has a row in the table of tests/cluster/problems."""

from importlib import import_module

import pytest

from flota.manager.problems.catalogue import CODES
from tests.cluster.problems.frame import IN_PROCESS, all_rows
from tests.cluster.problems.injection.sitecustomize import SHORTENED
from tests.cluster.problems.labs import LABS
from tests.cluster.problems.printed import commands


def test_every_code_has_a_row():
    assert sorted({row.code for row in all_rows()}) == sorted(CODES)


def test_every_row_has_a_lab():
    assert {row.lab for row in all_rows()} == {*LABS, IN_PROCESS}


def test_the_shortened_timeouts_exist():
    for module, constants in SHORTENED.items():
        for name, value in constants.items():
            assert getattr(import_module(module), name) != value


@pytest.mark.parametrize(
    ("fix", "expected"),
    [
        ("start the collector", []),
        ("run flota doctor there; if it is gone: flota node rm w1", [("m1", "flota node rm w1")]),
        ("on w1: flota doctor; systemctl restart flota", [("w1", "flota doctor"), ("w1", "systemctl restart flota")]),
        ("on w1: flota a && flota b; then on a manager: flota c", [("w1", "flota a && flota b"), ("m1", "flota c")]),
    ],
)
def test_commands_are_found_in_a_printed_fix(fix, expected):
    assert commands(fix, ["m1", "w1"]) == expected
