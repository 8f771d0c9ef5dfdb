"""Each check can fail, failures shrink, and the checks share no code with flota."""

from math import inf
from pathlib import Path

import pytest

from tests.simulation.comparison.reasons import REASONS
from tests.simulation.lifecycle.commands import play
from tests.simulation.lifecycle.guarantees import CHECKS, violations
from tests.simulation.lifecycle.histories import parse, shrink
from tests.simulation.lifecycle.port_settings import hung_versions_that_pass, worse_than_swarm
from tests.simulation.lifecycle.programs import Behaviour
from tests.simulation.lifecycle.swarm import ProgramKernel

ONE = "create quick --publish; sleep 1; update slow"
TWO = "create quick --publish --replicas=2; sleep 1; update slow"
BAD = "create quick --publish; sleep 1; update crashes; rollback"
# For each check: a history, and a change to its record that amounts to a violation. The change sets a field of the
# entries that a slice selects in one of the record's lists.
FORGERIES = {
    "never_worse_than_swarm": (ONE, "runs", slice(1, 2), "unblocked", 60),
    "remedies_work": (BAD.replace("rollback", "remedy 1"), "commands", slice(4, 5), "status", 1),
    "starting_tasks_are_the_last_resort": (ONE.replace(" --publish", ""), "runs", slice(1, 2), "holds", []),
    "no_traffic_before_listening": (ONE, "runs", slice(1, 2), "behaviour", Behaviour(listens_after=5)),
    "traffic_goes_to_the_port_of_its_version": (ONE, "runs", slice(1), "port", 81),
    "no_traffic_after_failure": (ONE, "runs", slice(1), "failed", 3),
    "no_traffic_after_power_loss": ("create quick --global; power-off n1 3", "routings", slice(None), "end", inf),
    "stops_respect_parallelism": (TWO, "runs", slice(2, 3), "behaviour", Behaviour(listens_after=20)),
    "traffic_ends_before_the_signal": (ONE, "runs", slice(1), "signalled", 5),
    "jobs_finish": ("create quick; job", "jobs", slice(1), "signalled", 10),
    "connections_wait": (ONE, "routings", slice(None), "holds", False),
    "stop_first_never_runs_twice": (ONE, "runs", slice(1), "ended", 20),
    "failed_tasks_fail_the_update": (TWO, "runs", slice(2, 3), "failed", 18),
    "failure_action_runs": (BAD, "commands", slice(2, 3), "status", 0),
    "good_updates_succeed": (ONE, "commands", slice(2, 3), "status", 1),
    "success_is_true": (ONE, "runs", slice(1, 2), "image", "quick:1"),
    "completed_versions_have_served": (ONE, "runs", slice(1, 2), "unblocked", inf),
    "commands_warn": (ONE, "runs", slice(1), "was_killed", True),
    "rollbacks_avoid_failed_versions": (BAD, "claims", slice(5, None), "image", "crashes:2"),
    "comes_to_rest": (ONE, "runs", slice(1), "ended", inf),
}


@pytest.mark.parametrize("check", [check.__name__ for check in CHECKS])
def test_each_check_rejects_a_forged_record(check):
    script, entries, selection, field, value = FORGERIES[check]
    record = play(parse(script))
    assert check not in violations(record)
    for entry in getattr(record, entries)[selection]:
        setattr(entry, field, value)
    assert check in violations(record), record.timeline()


def test_a_good_version_may_not_stay_paused():
    record = play(parse(ONE), until_rest=True)
    record.claims[-1].update_state = "paused"
    assert "is paused" in violations(record)["comes_to_rest"]


def test_success_is_checked_for_the_volumes_that_are_not_on_a_drained_node():
    record = play(parse("create quick --volume-per-slot; drain n1; update quick"))
    assert record.runs[0].node != "n1"
    assert not violations(record)
    record.runs[-1].image = "quick:1"
    assert "success_is_true" in violations(record)


@pytest.mark.parametrize(
    ("check", "script"),
    [
        (worse_than_swarm, "create quick --unusual --publish; update worker"),
        (hung_versions_that_pass, "create never-listens --unusual --publish"),
    ],
)
def test_the_default_breaks_the_promises_of_the_other_port_settings(check, script):
    assert list(check(play(parse(script))))


def test_a_longer_outage_than_in_swarm_passes_only_as_far_as_it_is_listed(monkeypatch):
    record = play(parse("create proxied --unusual --publish; sleep 40; update quick"), until_rest=True)
    assert not violations(record)
    with monkeypatch.context() as patch:
        patch.delitem(REASONS, "lifecycle")
        assert "never_worse_than_swarm" in violations(record)
    record.runs[1].unblocked = record.runs[1].started + 45
    record.commands[-1].end = record.runs[1].unblocked
    assert "never_worse_than_swarm" in violations(record)


def test_a_seeded_bug_is_found_and_shrunk(monkeypatch):
    async def always_listening(kernel, task, pids):
        return {80}

    monkeypatch.setattr(ProgramKernel, "listening_ports", always_listening)
    history = parse("create quick --replicas=2 --route; sleep 7; update very-slow &; failover; scale 1")
    shrunk = shrink(history, lambda history: "no_traffic_before_listening" in violations(play(history)))
    assert shrunk == ("create quick", "update slow")


@pytest.mark.parametrize("module", ["guarantees", "record", "programs", "histories", "swarm_rules"])
def test_the_checks_import_nothing_from_flota(module):
    source = Path(__file__).with_name(f"{module}.py").read_text()
    assert "\nfrom flota" not in source
    assert "\nimport flota" not in source
