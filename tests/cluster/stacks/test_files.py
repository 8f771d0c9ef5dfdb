"""The Compose files that ask the most of a node run in a lab. tests/unit/cli/test_stack_files.py deploys all files."""

from tests.cluster.swarm import LabSwarm
from tests.unit.stacks.deploying import deploy_and_remove
from tests.unit.stacks.projects import CASES


def test_compose_files_deploy_and_run_their_tasks(make_lab, tmp_path):
    cases = {case.name: case for case in CASES}
    with LabSwarm(make_lab(1, 1)) as swarm:
        for name in ("beyond", "files-and-secrets", "networks", "mesh"):
            deploy_and_remove(swarm.lab.nodes["m1"].flota, cases[name], tmp_path, max_replicas=10)
        assert [swarm.containers(node) for node in swarm.lab.nodes] == [0, 0]
