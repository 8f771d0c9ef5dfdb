"""A wait for added replicas asks the leader's rollout, not a task's error, whether work is under way."""

import pytest

from flota.client.watch import View
from flota.specs.rollout.status import evaluate
from flota.terminal.progress import shortfalls
from flota.v1.objects_pb2 import Service


@pytest.mark.parametrize(
    ("working", "is_outdated", "has_stalled"), [(True, False, False), (False, False, True), (True, True, True)]
)
async def test_the_current_rollout_decides_whether_a_wait_has_stalled(monkeypatch, working, is_outdated, has_stalled):
    service = Service(id="web", spec={"replicated": {"replicas": 1}})
    rollout = evaluate(service, [], {}, None, 0).rollout
    rollout.working = working
    if is_outdated:
        rollout.attempt = "earlier"
    decisions = []

    async def watch(session, selectors, service_ids, is_done, next_check):
        decisions.append(is_done(View(services={"web": service}, rollouts={"web": rollout})))

    monkeypatch.setattr(shortfalls, "watch_with_rollouts", watch)
    await shortfalls.shortfalls(None, ["web"], lambda slot: True, stall_timeout=0)
    assert decisions == [has_stalled]
