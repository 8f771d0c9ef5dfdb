"""`stack rm --volumes` on real machines: the question, a copy on a node that is down, and a stack of a similar name."""

from tests.cluster.labs import lab_up
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until

FILE = """
services:
  db:
    image: busybox:latest
    command: sh -c 'echo row >> /data/rows; exec sleep 100000'
    init: true
    secrets: [password]
    volumes: [{type: volume, source: data, target: /data, x-flota: {copies: 2, every: 1s}}]
    deploy: {update_config: {monitor: 100ms}}
volumes: {data: }
secrets: {password: {x-generate: true, file: ./only-on-the-laptop}}
"""


def test_a_removal_asks_names_what_stays_and_can_be_repeated():
    with lab_up(1, 1) as lab, LabSwarm(lab) as swarm:
        m1 = lab.nodes["m1"]

        def listed(kind: str) -> set[str]:
            return set(m1.flota(kind, "ls", "--format", "{{.Name}}").split())

        for stack in ("pr-1", "pr-12"):
            deployed = m1.run(["flota", "stack", "deploy", "-c", "-", stack], FILE, 120)
            assert deployed.returncode == 0, deployed.stderr
        others = {"pr-12_data", "pr-12_data.copy"}
        everything = others | {"pr-1_data", "pr-1_data.copy"}
        wait_until(lambda: listed("volume") == everything, "both volumes have a copy", 60)

        declined = m1.run(["script", "-qec", "flota stack rm --volumes pr-1", "/dev/null"], "n\n", 60)
        assert declined.returncode == 1
        assert "volume pr-1_data.copy on" in declined.stdout
        assert "generated secret pr-1_password" in declined.stdout
        assert listed("service") == {"pr-1_db", "pr-12_db"}

        m1.flota("stack", "rm", "pr-1")
        lab.kill("w1")
        wait_until(lambda: "w1" not in swarm.ready(), "w1 is down", 60)
        partial = m1.run(["flota", "stack", "rm", "--volumes", "pr-1"], "", 120)
        assert partial.returncode == 1
        assert "on w1: node w1" in partial.stderr
        assert listed("secret") == {"pr-1_password", "pr-12_password"}

        lab.start("w1")
        wait_until(lambda: "w1" in swarm.ready(), "w1 is back", 60)
        repeated = m1.run(["flota", "stack", "rm", "--volumes", "pr-1"], "", 120)
        assert repeated.returncode == 0, repeated.stderr
        assert (listed("volume"), listed("secret")) == (others, {"pr-12_password"})
