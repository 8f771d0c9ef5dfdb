"""Which tasks get a new policy. test_enforcement.py has the real kernel."""

from pathlib import Path
from unittest.mock import AsyncMock

from flota.overlay.policy.loader import Policies
from tests.unit.overlay.inputs import Here, a_peer
from tests.unit.overlay.testbed import APP, BACK, service, task


def node_with(*tasks):
    here, threads = Here(APP, BACK, *(service("db", place, allow_from=["web"]) for place in (APP, BACK))), AsyncMock()
    here.tasks |= {local.id: local for local in tasks}
    threads.inside.return_value = ""
    return here, threads.inside, Policies(Path(), threads, here.model, here.tasks)


async def test_a_policy_is_loaded_once_into_each_namespace_that_it_concerns():
    here, load, policies = node_with(task("db5", APP), task("db6", BACK), task("web7", APP))
    here.told(service("web", APP), a_peer("app", "without address", 2))
    for _ in range(2):
        await policies.follow(["app"])
    for restarted in ("db5", "web7"):
        await policies.add(here.tasks[restarted])
    assert [call.args[0].name for call in load.mock_calls] == ["db5", "db5"]
    assert not (await policies.refusals("web")).enforcing_task_ids


async def test_tasks_that_are_detached_during_an_update_are_no_failure():
    here, load, policies = node_with(task("db5", APP), task("db6", APP))

    def detach(*_):
        here.tasks.clear()
        raise FileNotFoundError

    load.side_effect = detach
    assert (await policies.follow(["app"]), load.call_count) == (set(), 1)


async def test_a_policy_that_is_removed_and_set_again_is_loaded_again():
    here, load, policies = node_with(task("db5", APP))
    for loads, allow_from in enumerate((["web"], [], ["web"]), 1):
        here.told(service("db", APP, allow_from=allow_from))
        await policies.follow(["app"])
        assert load.call_count == loads
