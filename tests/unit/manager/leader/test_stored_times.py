"""Every stored timestamp is classified, and only listed manager modules read the wall clock."""

import re
from pathlib import Path
from types import SimpleNamespace

import flota.manager
from flota.manager.clocks.clock import seconds
from flota.manager.controllers.notifications.deploys import Deploy, announce
from flota.manager.leader.stored_times import AGES, CALENDAR, DISPLAY, EXPIRIES, WAITS, clamp, timestamp_fields
from flota.manager.store import LocalProposer, Store
from flota.specs.messages.notifications import DEPLOYED
from flota.v1.notifications_pb2 import Notifier
from flota.v1.stack_pb2 import StackBatch, StackRun
from flota.v1.store_pb2 import Object
from tests.present_release import new_cluster

# Modules of the manager that may read the machine's clock. All others get a Clock.
WALL_CLOCK_READERS = {
    "access/sessions.py": "expiry dates",
    "access/users.py": "certificates' dates",
    "cluster/bootstrap.py": "certificates' dates",
    "ca/certificates.py": "certificates' dates",
    "ca/service.py": "certificates' dates",
    "clocks/clock.py": "the source",
    "controllers/acme/client.py": "dates in the CA's answers",
    "logbroker/missing_nodes.py": "display",
    "logbroker/subscription.py": "--until is a time of day",
    "metrics/services.py": "display",
    "metrics/store_gauges.py": "display",
    "nodecalls/checks.py": "compares the nodes' clocks",
}


def test_every_stored_timestamp_is_classified_exactly_once():
    lists = (WAITS, EXPIRIES, AGES, CALENDAR, DISPLAY)
    assert sorted(timestamp_fields(Object.DESCRIPTOR)) == sorted(name for names in lists for name in names)


def test_only_the_listed_modules_read_the_wall_clock():
    root = Path(flota.manager.__file__).parent
    reading = re.compile(r"wall_time import|datetime\.now\(|GetCurrentTime|SystemClock\(\)")
    found = {str(file.relative_to(root)) for file in root.rglob("*.py") if reading.search(file.read_text())}
    # The store's default is for tests and tools; the manager passes its own clock.
    assert found - {"store/store.py"} == set(WALL_CLOCK_READERS)


async def test_future_timestamps_of_notifiers_and_deploys_are_clamped_to_the_corrected_clock():
    now, clock = 1.8e9, SimpleNamespace(now=lambda: 2.2e9)
    store = Store(clock)
    LocalProposer(store)
    await store.update(lambda tx: tx.create(new_cluster("c")))
    for thing in (Notifier(id="n", name="n", topics=[DEPLOYED]), StackRun(id="r", finished=True), StackBatch(id="b")):
        await store.update(lambda tx, thing=thing: tx.create(thing))
    clock.now = lambda: now
    await clamp(store, now)
    notifier = Notifier()
    notifier.CopyFrom(store.notifiers.get("n"))
    assert [notice.text for notice in announce(notifier, [Deploy(now + 1, "d", "deployed")], now + 2)] == ["deployed"]
    for meta in (store.stack_runs.get("r").meta, store.stack_batches.get("b").meta):
        assert max(seconds(meta.created_at), seconds(meta.updated_at)) < now + 1
