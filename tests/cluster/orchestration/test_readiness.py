"""With default settings a replacement task starts when its real program listens."""

import pytest

from flota.v1.types_pb2 import TaskState
from tests.cluster.waiting import wait_until

# The second version listens on loopback, resolves its own name, and opens the real port when the test signals.
SCRIPT = """
if [ $V = 2 ]; then
  httpd -p 127.0.0.1:18081 -h /etc
  until [ -z "$OWN_NAME" ] || ping -c 1 $OWN_NAME; do sleep 0.1; done
  until [ -e /flags/listen ]; do sleep 0.1; done
fi
exec httpd -f -p 18080 -h /etc
"""


@pytest.mark.parametrize(
    "flags",
    [
        pytest.param(("--publish", "18080:18080", "--env", "OWN_NAME=tasks.web"), id="published"),
        pytest.param(("--network", "host"), id="host network"),
    ],
)
def test_a_replacement_is_starting_until_it_listens(swarm, tmp_path, flags):
    flota = swarm.lab.nodes["m1"].flota
    flags += ("--init", "--env", "V=1", "--mount", f"type=bind,source={tmp_path},target=/flags,readonly")
    flota("service", "create", "-d", "--name", "web", *flags, "busybox:latest", "sh", "-c", SCRIPT)

    def has_task(state, message, ports):
        statuses = (task.status for task in swarm.tasks("web"))
        return any(
            (one.state, one.message, one.container.listening_ports) == (state, message, ports) for one in statuses
        )

    wait_until(lambda: has_task(TaskState.TASK_STATE_RUNNING, "started", [18080]), "the first task reports its port")
    flota("service", "update", "-d", "--env-add", "V=2", "web")
    waiting = "waiting until it listens on port 18080"
    wait_until(lambda: has_task(TaskState.TASK_STATE_STARTING, waiting, []), "the replacement waits")
    wait_until(lambda: any(task.status.container.awaits_ports for task in swarm.tasks("web")), "it may get traffic")
    (tmp_path / "listen").touch()
    wait_until(lambda: has_task(TaskState.TASK_STATE_RUNNING, "started", [18080]), "the replacement listens")


def test_a_task_listens_on_its_services_name_and_checks_itself_by_it(swarm):
    flota = swarm.lab.nodes["m1"].flota
    flota("network", "create", "--driver", "overlay", "own")
    # busybox's httpd accepts only numeric addresses.
    resolved = "$(nslookup -type=a single. | sed -n '3,$s/^Address: *//p'):80"
    for name, replicas, place in (("single", "1", resolved), ("pair", "2", "80")):
        flags = ("--name", name, "--replicas", replicas, "--network", "own", "--init", "--restart-condition", "none")
        check = ("--health-cmd", f"wget -qO- http://{name}/hostname", "--health-start-period", "1m")
        flota("service", "create", "-d", *flags, *check, "busybox:latest", "sh", "-c", f"httpd -f -p {place} -h /etc")

    def states():
        return [task.status.state for name in ("single", "pair") for task in swarm.tasks(name)]

    wait_until(lambda: states() == [TaskState.TASK_STATE_RUNNING] * 3, "all tasks are healthy")
