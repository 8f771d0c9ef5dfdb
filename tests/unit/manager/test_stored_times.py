"""Every stored timestamp is classified, and a manager reads the wall clock only where that is meant."""

import re
from pathlib import Path

import flota.manager
from flota.manager.stored_times import AGES, CALENDAR, DISPLAY, WAITS, timestamp_fields
from flota.v1.store_pb2 import Object

# Modules of the manager that may read the machine's clock. All others get a Clock.
WALL_CLOCK_READERS = {
    "access/sessions.py": "expiry dates",
    "access/users.py": "certificates' dates",
    "bootstrap.py": "certificates' dates",
    "ca/certificates.py": "certificates' dates",
    "ca/service.py": "certificates' dates",
    "clock.py": "the source",
    "controllers/acme/client.py": "dates in the CA's answers",
    "logbroker/subscription.py": "--until is a time of day",
    "metrics/store_gauges.py": "display",
    "nodecalls/checks.py": "compares the nodes' clocks",
}


def test_every_stored_timestamp_is_in_one_list_of_stored_times_py():
    lists = (WAITS, AGES, CALENDAR, DISPLAY)
    assert sorted(timestamp_fields(Object.DESCRIPTOR)) == sorted(name for names in lists for name in names)


def test_only_the_listed_modules_read_the_wall_clock():
    root = Path(flota.manager.__file__).parent
    reading = re.compile(r"wall_time import|datetime\.now\(|GetCurrentTime|SystemClock\(\)")
    found = {str(file.relative_to(root)) for file in root.rglob("*.py") if reading.search(file.read_text())}
    # The store's default is for tests and tools; the manager passes its own clock.
    assert found - {"store/store.py"} == set(WALL_CLOCK_READERS)
