"""Every code has a row in the table of tests/cluster/problems."""

from flota.manager.problems.catalogue import CODES
from tests.cluster.problems.frame import LABS, WITHOUT_ROW, all_rows


def test_every_code_has_a_row():
    assert sorted({row.code for row in all_rows()}) == sorted(CODES.keys() - WITHOUT_ROW.keys())


def test_every_row_has_a_lab():
    assert {row.lab for row in all_rows()} == set(LABS)
