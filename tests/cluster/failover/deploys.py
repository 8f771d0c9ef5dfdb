"""A deploy of ten services from a client, and a deploy of a commit."""

import hashlib
import hmac
import http.client
import json
import os
import ssl
import subprocess
import sys

import grpc

from flota.v1.control_pb2 import ListServicesRequest
from tests.cluster.failover.stages import Stage
from tests.cluster.git_sync.shop import COMPOSE, FIRST, Shop
from tests.cluster.waiting import wait_until

NAMES = [f"depot_s{number}" for number in range(10)]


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


def deploy_survives_its_client_and_its_leader(swarm, folder):
    other = swarm.lab.nodes["m2"]

    def services() -> dict[str, str]:
        try:
            found = swarm.control(other.name).ListServices(ListServicesRequest(), timeout=10).services
        except grpc.RpcError:
            return {}
        return {
            service.spec.annotations.name: service.id for service in found if service.spec.annotations.name in NAMES
        }

    other.flota("user", "create", "dan", str(folder / "dan"), "--role", "operator", "--stack", "depot")
    file = folder / "compose.yml"
    file.write_text(compose_file())
    command = [sys.executable, "-m", "flota.cli", "-H", f"tcp://{other.address}", "stack", "deploy", "-c", str(file)]
    environment = os.environ | {"FLOTA_CERT_PATH": str(folder / "dan")}
    with subprocess.Popen([*command, "depot"], env=environment, stdout=subprocess.PIPE, text=True) as client:
        try:
            assert "Waiting until depot_s2 has started, for depot_s3\n" in client.stdout
        finally:
            client.kill()
    assert sorted(services()) == NAMES[:3]

    other.flota("node", "update", "--label-add", "s2=open", other.name)
    wait_until(lambda: sorted(services()) == NAMES[:6], "six services, without the client", step=1)
    before = services()
    yield Stage.KILLED
    open_gate = ["flota", "node", "update", "--label-add", "s5=open", other.name]
    wait_until(lambda: other.exec(open_gate, check=False).returncode == 0, "a new leader", step=1)
    wait_until(lambda: sorted(services()) == NAMES, "ten services, under the new leader", step=1)
    assert before.items() <= services().items(), "none was created twice"

    form = "{{.Revision}}|{{.By}}|{{.Changes}}|{{.Outcome}}"
    expected = "1|dan|10 services created, 1 network created, 1 secret created|converged\n"
    wait_until(
        lambda: other.flota("stack", "history", "--format", form, "depot", check=False) == expected, expected, step=2
    )

    def speakers() -> set[str]:
        lines = other.flota("stack", "logs", "depot").splitlines()
        return {line.partition(".")[0] for line in lines if line.endswith("| geheim")}

    wait_until(lambda: speakers() == set(NAMES), "a line of each service", step=2)
    other.flota("stack", "rm", "--detach", "depot")


def webhook_triggers_a_deploy_that_the_next_leader_finishes(swarm, folder):
    shop = Shop(swarm, folder)
    shop.via = "m2"
    shop.repository.commit(FIRST)
    shop.as_operator("secret", "create", "shop_hook", "-", input="sesame\n")
    shop.flota("swarm", "update", "--dashboard", "8443")
    flags = ("--git", shop.url, "--every", "1h", "--webhook-secret", "shop_hook")
    assert shop.as_operator("stack", "follow", "shop", *flags).returncode == 0
    images = {task.spec.container.image for task in swarm.tasks("shop_built", "m2")}
    second = shop.repository.commit({".env": "VERSION=2\n", "compose.yml": COMPOSE.replace("500ms", "5s")})

    def call(key: bytes) -> int:
        context, body = ssl._create_unverified_context(), json.dumps({"after": second}).encode()
        connection = http.client.HTTPSConnection(swarm.lab.nodes["m2"].address, 8443, context=context, timeout=30)
        signature = "sha256=" + hmac.new(key, body, hashlib.sha256).hexdigest()
        connection.request("POST", "/hooks/stacks/shop", body, {"X-Hub-Signature-256": signature})
        return connection.getresponse().status

    assert call(b"guess") == 404
    yield Stage.BEFORE_KILL
    assert call(b"sesame") == 202
    wait_until(lambda: shop.status().run.id, "the deploy begins")
    yield Stage.KILLED
    shop.flota("swarm", "update", "--dashboard", "0")
    shop.runs(second)
    third = shop.repository.commit({".env": "VERSION=3\n"})
    assert third in shop.as_operator("stack", "sync", "shop").stdout
    assert shop.variables() == ["HOME", "VERSION=3"]
    assert {task.spec.container.image for task in swarm.tasks("shop_built", "m2")} == images
    shop.flota("stack", "rm", "--detach", "shop")
