"""Rows for rolling reboots. The swarm has one queue, so they are in different stages."""

from tests.cluster.power import booting_again
from tests.cluster.problems.frame import row


@row(
    "reboot-failed", "nodes", "w7", "the reboot of node w7 has failed.*it has not come back", first="start the machine"
)
def machine_that_stays_off(scene):
    assert scene.nodes["m1"].exec(["flota", "node", "reboot", "--timeout", "15s", "w7"], check=False).returncode == 1
    scene.run_fix((yield))
    scene.lab.start("w7")


@row("reboot-required", "nodes", "w7", "node w7 requires a reboot", stage=1)
def upgraded_kernel(scene):
    (scene.nodes["w7"].run_directory / "reboot-required").touch()
    problem = yield
    with booting_again(scene.lab, ["w7"]):
        scene.run_fix(problem)
