"""A deploy of ten services goes on when its client is killed, and then its leader."""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import grpc

from flota.lab import Lab
from flota.v1.control_pb2 import ListServicesRequest
from tests.cluster.swarm import Swarm
from tests.cluster.waiting import wait_until

NAMES = [f"shop_s{number}" for number in range(10)]


def compose_file() -> str:
    """s2 and s5 run only on a node with their label, and the later services wait for them."""
    text = "secrets: {key: {content: geheim}}\nservices:\n"
    for number in range(10):
        gate = f"node.labels.s{number}==open" if number in (2, 5) else "node.role==manager"
        after = "[s5]" if number > 5 else "[s2]" if number > 2 else "[]"
        text += (
            f"  s{number}: {{image: busybox:latest, command: sh -c 'cat /run/secrets/key; echo; exec sleep 600',"
            f" secrets: [key], stop_grace_period: 0s, depends_on: {after},"
            f" deploy: {{update_config: {{monitor: 0s}}, placement: {{constraints: [{gate}]}}}}}}\n"
        )
    return text


def test_a_deploy_survives_its_client_and_its_leader(make_lab: Callable[..., Lab], tmp_path: Path) -> None:
    lab = make_lab(3, 0)
    with Swarm(lab) as swarm:
        leader = next(name for name, node in swarm.nodes().items() if node.manager_status.leader)
        other = next(node for name, node in lab.nodes.items() if name != leader)

        def services() -> dict[str, str]:
            try:
                found = swarm.control(other.name).ListServices(ListServicesRequest(), timeout=10).services
            except grpc.RpcError:
                return {}
            return {service.spec.annotations.name: service.id for service in found}

        other.flota("user", "create", "ci", str(tmp_path / "ci"), "--role", "operator", "--stack", "shop")
        file = tmp_path / "compose.yml"
        file.write_text(compose_file())
        command = [
            sys.executable,
            "-m",
            "flota.cli",
            "-H",
            f"tcp://{other.address}",
            "stack",
            "deploy",
            "-c",
            str(file),
        ]
        environment = os.environ | {"FLOTA_CERT_PATH": str(tmp_path / "ci")}
        with subprocess.Popen([*command, "shop"], env=environment, stdout=subprocess.PIPE, text=True) as client:
            try:
                assert "Waiting until shop_s2 has started, for shop_s3\n" in client.stdout
            finally:
                client.kill()
        assert sorted(services()) == NAMES[:3]

        other.flota("node", "update", "--label-add", "s2=open", other.name)
        wait_until(lambda: sorted(services()) == NAMES[:6], "six services, without the client")
        before = services()
        lab.kill(leader)
        open_gate = ["flota", "node", "update", "--label-add", "s5=open", other.name]
        wait_until(lambda: other.exec(open_gate, check=False).returncode == 0, "a new leader")
        wait_until(lambda: sorted(services()) == NAMES, "ten services, under the new leader")
        assert before.items() <= services().items(), "none was created twice"

        form = "{{.Revision}}|{{.By}}|{{.Changes}}|{{.Outcome}}"
        expected = "1|ci|10 services created, 1 network created, 1 secret created|converged\n"
        wait_until(lambda: other.flota("stack", "history", "--format", form, "shop", check=False) == expected, expected)

        def speakers() -> set[str]:
            lines = other.flota("stack", "logs", "shop").splitlines()
            return {line.partition(".")[0] for line in lines if line.endswith("| geheim")}

        wait_until(lambda: speakers() == set(NAMES), "a line of each service")
