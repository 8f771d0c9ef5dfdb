"""Restoring a network's forwarding entries."""

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from flota.overlay.desired.forwarding import Forwarding
from flota.overlay.vxlan.entries import Entries


def test_a_repair_restores_the_entries_that_the_kernel_has_lost():
    sent = []
    entries = Entries(Path(), -1, SimpleNamespace(send=sent.extend, neighbours=lambda family: [], marks=list))
    entries.program(Forwarding({"02:42:0a:00:01:06": "192.0.2.2"}, {"10.0.1.6": "02:42:0a:00:01:06"}))
    assert len(sent) == 2
    entries.repair()
    assert len(sent) == 4


def test_the_entries_of_an_earlier_worker_stay_until_there_is_a_desired_state():
    routes = Mock()
    Entries(Path(), -1, routes).repair()
    assert not routes.mock_calls


def test_only_changes_are_sent_and_a_refusal_invalidates_the_last_state():
    routes = Mock(neighbours=lambda family: [], marks=list)
    entries, wanted = Entries(Path(), -1, routes), Forwarding({"02:42:0a:00:01:06": "192.0.2.2"})
    for state in (Forwarding(dict(wanted.endpoints)), wanted):
        entries.program(state)
    assert routes.send.call_count == 1
    routes.send.side_effect = [OSError("refused"), None]
    with pytest.raises(OSError, match="refused"):
        entries.program(Forwarding())
    assert not entries.endpoints
    entries.program(wanted)
    assert entries.endpoints == {"192.0.2.2"}
