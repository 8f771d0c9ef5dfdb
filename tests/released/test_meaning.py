"""The corpus means today what it meant to each release, apart from the listed corrections. Needs no lab."""

import json
from fnmatch import fnmatch
from functools import cache

import pytest
from google.protobuf.json_format import ParseDict

from flota.manager.controllers.git_sync.commits import env_file_values
from flota.manager.migrations import migrate
from flota.manager.store import LocalProposer, Store
from flota.stacks.records import pack
from flota.v1.following_pb2 import FollowStatus
from flota.v1.objects_pb2 import Service, Task
from flota.v1.stack_pb2 import StackRevision, StoredRevision
from tests.released import probe
from tests.released.disks import HERE
from tests.simulation.virtual_time import run

pytestmark = pytest.mark.needs("git")

# The releases, patterns of "CASE SERVICE FIELD", and why today's result differs.
CORRECTIONS = [
    (
        ("0.4.0",),
        ["create-check * checks", "create-check-period * checks", "database shop_db checks"],
        "early checks of a first task passed while a database initialized",
    ),
    (
        ("0.2.0", "0.3.0"),
        ["create-check * replacement_checks", "create-check-period * replacement_checks", "database * replacement_*"],
        "a replacement on existing data is also checked early, which cannot make it fail",
    ),
    (
        ("0.2.0", "0.3.0"),
        ["no-network * spec.task.networks", "no-network * spec.endpoint*"],
        "network_mode: none was ignored, so an isolated service had a network",
    ),
    (("0.2.0",), ["hooks * spec.task.container.post_start"], "hooks were ignored"),
]

specs_of = cache(probe.specs_of)


def differences(then, today, path=""):
    if isinstance(then, dict) and isinstance(today, dict):
        for key in sorted({*then, *today}):
            yield from differences(then.get(key), today.get(key), f"{path}.{key}")
    elif then != today:
        yield path.removeprefix("."), (then, today)


def read_again(row):
    """Return the specs that today's code makes of the row's input, in a swarm in which the release has deployed it."""
    revision = StoredRevision(number=1, content=pack(ParseDict(row["revision"], StackRevision())))
    return specs_of(row["case"], env_file_values=env_file_values(FollowStatus(revision=1), [revision]))


async def next_task_behaviours(row):
    """Store the release's service and task, and run the task that today's leader creates next."""
    service = ParseDict({"id": "s1", "spec": row["spec"]}, Service())
    task = ParseDict(row["task"], Task(id="t1", service_id="s1", slot=1, spec=service.spec.task))
    store = Store()
    LocalProposer(store)
    await store.update(lambda tx: (tx.create(service), tx.create(task)))
    await migrate(store)
    return await probe.behaviours(probe.first_task(store.services.get("s1")))


@pytest.mark.parametrize("release", sorted(file.parent.name for file in HERE.glob("*/meaning.jsonl")))
def test_the_corpus_keeps_its_meaning(release):
    rows = [json.loads(line) for line in (HERE / release / "meaning.jsonl").read_text().splitlines()]
    changed = {}
    for row in rows:
        specs = read_again(row)
        assert set(specs) == {other["service"] for other in rows if other["case"] == row["case"]}
        today = {"spec": probe.plain(specs[row["service"]])}
        if "behaviour" in row:
            today |= run(next_task_behaviours(row))
        for field, values in differences({"spec": row["spec"], **row.get("behaviour", {})}, today):
            changed[f"{row['case']} {row['service']} {field}"] = values
    corrected = [pattern for releases, patterns, _ in CORRECTIONS if release in releases for pattern in patterns]
    assert {key: values for key, values in changed.items() if not any(fnmatch(key, p) for p in corrected)} == {}
    assert [pattern for pattern in corrected if not any(fnmatch(key, pattern) for key in changed)] == []
