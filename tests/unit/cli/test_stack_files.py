"""Every test project converges on the real control plane, with simulated agents."""

import pytest

from tests.unit.stacks.deploying import DEPLOYABLE, deploy_and_remove


@pytest.mark.slow
@pytest.mark.parametrize("case", DEPLOYABLE, ids=lambda case: case.name)
def test_every_compose_file_deploys_and_runs_its_tasks(working, flota, case, tmp_path):
    def succeed(*arguments):
        done = flota(*arguments)
        assert done.status == 0, done.err
        return done.out

    deploy_and_remove(succeed, case, tmp_path)
