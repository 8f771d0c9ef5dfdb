"""The disk of the leader hangs."""

from contextlib import suppress

import grpc

from flota.v1.control_pb2 import CreateConfigRequest
from tests.cluster.problems.labs import table_lab
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until


def test_the_nodes_take_tasks_from_the_new_leader(tmp_path):
    with table_lab("managers", tmp_path) as lab, LabSwarm(lab) as swarm:

        def leaders(via):
            with suppress(grpc.RpcError):
                return {name for name, node in swarm.nodes(via, limit=2).items() if node.manager_status.leader}
            return set()

        (former,) = wait_until(lambda: leaders("m1"), "a leader")
        via, other = sorted(lab.nodes.keys() - {former})
        (tmp_path / "faults" / former / "disk-hangs").touch()
        write = CreateConfigRequest(spec={"annotations": {"name": "write"}, "data": b"x"})
        with suppress(grpc.RpcError):
            swarm.control(former).CreateConfig(write, timeout=5)
        wait_until(lambda: leaders(via) - {former}, "another leader")
        lab.nodes[via].flota("service", "create", "-d", "--name", "idle", "--mode", "global", "busybox", "sleep", "1d")
        wait_until(lambda: swarm.containers(via) and swarm.containers(other), "both other nodes run their task")
