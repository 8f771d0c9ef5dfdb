"""Conditions belong to the process, so each test begins without those of earlier tests."""

import pytest

from flota.base import conditions


@pytest.fixture(autouse=True)
def _no_conditions(monkeypatch):
    for name, value in vars(conditions.Conditions()).items():
        monkeypatch.setattr(conditions._OF_PROCESS, name, value)
