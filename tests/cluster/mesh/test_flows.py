"""A short history of the storm's part `flows`."""

import pytest

from tests.cluster.swarm import LabSwarm
from tests.storm import checks, flows


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_flows_follow_their_tasks_and_none_is_cut(make_lab, tmp_path):
    with LabSwarm(make_lab(1, 2)) as swarm:
        storm = flows.FlowStorm(swarm, tmp_path, seed=1)
        storm.script = flows.SHORT_HISTORY
        storm.run(0, ())
    report, has_passed = checks.report(storm.record, flows.ROWS)
    assert has_passed, report
