"""The mark that keeps an admitted connection open."""

import re

from flota.overlay.policy.rules import rules
from tests.unit.overlay.inputs import a_peer


def test_a_connection_stays_admitted_until_allow_from_changes():
    client = a_peer("app", "t2", 2, "10.0.1.6/24")
    client.service_name = "web"
    (mark,) = re.findall(r"ct mark set (\d+)", rules("db", ["web", "admin"], [client]))
    assert f"ct mark {mark} accept" in rules("db", ["web", "admin"], [])
    assert f"ct mark {mark} accept" not in rules("db", ["admin"], [client])
