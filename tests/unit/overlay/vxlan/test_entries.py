"""Restoring a network's forwarding entries."""

from pathlib import Path
from types import SimpleNamespace

from flota.overlay.desired.forwarding import Forwarding
from flota.overlay.vxlan.entries import Entries


def test_a_repair_restores_the_entries_that_the_kernel_has_lost():
    sent = []
    entries = Entries(Path(), -1, SimpleNamespace(send=sent.extend, neighbours=lambda family: [], marks=list))
    entries.program(Forwarding({"02:42:0a:00:01:06": "192.0.2.2"}, {"10.0.1.6": "02:42:0a:00:01:06"}))
    assert len(sent) == 2
    entries.repair()
    assert len(sent) == 4
