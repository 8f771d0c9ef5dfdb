"""`docker stack deploy` starts no second writer on the volume of a service that the file has lost."""

import pytest

from tests.cluster.docker_api.transcripts import DEBIAN
from tests.cluster.waiting import wait_until

pytestmark = [pytest.mark.needs("docker"), pytest.mark.xdist_group("gateway")]
# Each service gets its own command, because a new writer with the same one is refused at once.
SERVICE = "{image: busybox, init: true, command: [sh, -c, sleep 9999, NAME], volumes: ['rows:/data']}"


def test_a_new_writer_waits_until_the_other_one_is_declared_or_pruned(swarm, client, tmp_path):
    node, file = swarm.nodes["m1"], tmp_path / "compose.yml"

    def deploy(names, *flags):
        services = ", ".join(f"{name}: {SERVICE.replace('NAME', name)}" for name in names.split())
        file.write_text(f'{{version: "3.8", services: {{{services}}}, volumes: {{rows: {{}}}}}}')
        docker = ("timeout", "120", str(DEBIAN), "-H", "unix:///run/flota/docker.sock")
        node.exec([*docker, "stack", "deploy", "--resolve-image=never", *flags, "-c", str(file), "renamed"])

    def running():
        lines = node.flota("stack", "ps", "--format", "{{.Name}} {{.CurrentState}}", "renamed").splitlines()
        return " ".join(sorted(line.partition(".")[0].partition("_")[2] for line in lines if " Running" in line))

    def waits(name):
        return "no deploy has sent both" in node.flota("service", "ps", "--no-trunc", f"renamed_{name}")

    deploy("app db")
    wait_until(lambda: running() == "app db", "both run", 60)
    deploy("app postgres")
    wait_until(lambda: waits("postgres"), "postgres waits for db", 60)
    assert running() == "app db"
    deploy("app db postgres")
    wait_until(lambda: running() == "app db postgres", "all run", 60)
    deploy("sql", "--prune")
    wait_until(lambda: running() == "sql", "only the new one runs", 60)
    node.flota("stack", "rm", "renamed")
