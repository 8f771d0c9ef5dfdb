"""A Python without the system calls of a node gets one line."""

import pytest

from flota.cli.failures import CommandFailed, require_linux


def test_a_missing_system_call_is_named(monkeypatch):
    monkeypatch.delattr("os.pidfd_open")
    with pytest.raises(CommandFailed, match=r"^a lab needs pidfd_open, which .* was built without: install"):
        require_linux("a lab")
