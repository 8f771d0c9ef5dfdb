"""With default settings, new connections wait while a service's only replica is replaced."""

import os

import pytest

from flota.v1.types_pb2 import TaskState
from tests.cluster.reverse_proxy.swarms import HAPROXY
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until

SERVER = (
    "mkdir /w; echo $V >/w/index.html; until [ $V = 1 -o -e /flags/listen ]; do sleep 0.1; done; exec httpd -f -h /w"
)
# Each line is the result of one request to the URL, on a new connection.
CLIENT = 'while true; do wget -qO- "$1" || echo failed; sleep 0.2; done >/flags/$0'


@pytest.mark.needs("haproxy")
@pytest.mark.timeout(300)
def test_no_path_refuses_a_connection_during_an_update(make_lab, monkeypatch, tmp_path) -> None:
    monkeypatch.setenv("PATH", f"{os.environ['PATH']}:{HAPROXY}")
    with LabSwarm(make_lab(1, 0)) as swarm:
        node = swarm.lab.nodes["m1"]
        create = ("service", "create", "-d", "--init", "--mount", f"type=bind,source={tmp_path},target=/flags")
        node.flota(*create, "--name=web", "--publish=8080:80", "--route=*", "--env=V=1", "busybox", "sh", "-c", SERVER)
        urls = {"route": f"http://{node.address}", "port": f"http://{node.address}:8080", "address": "http://web"}
        for path, url in urls.items():
            (tmp_path / path).touch()
            node.flota(*create, "--name", path, "busybox", "sh", "-c", CLIENT, path, url)

        def answers() -> list[list[str]]:
            return [(tmp_path / path).read_text().split() for path in urls]

        wait_until(lambda: all("1" in lines for lines in answers()), "every path answers", 60)
        wait_until(lambda: swarm.tasks("web")[0].status.container.listening_ports, "the task reports its port")
        node.flota("service", "update", "-d", "--env-add", "V=2", "web")
        wait_until(
            lambda: any(task.status.state == TaskState.TASK_STATE_STARTING for task in swarm.tasks("web")),
            "the old task has ended, and the new one does not listen",
            60,
        )
        (tmp_path / "listen").touch()
        wait_until(lambda: all("2" in lines for lines in answers()), "every path reaches the new task", 90)
        # The first failure may be a request that busybox's httpd, which does not finish its requests, had accepted.
        failures = [lines[lines.index("1") :].count("failed") for lines in answers()]
        assert max(failures) <= 1, answers()
