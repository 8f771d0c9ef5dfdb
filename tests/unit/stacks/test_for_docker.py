"""`stack export --for`: Docker's own parsers accept the files."""

import subprocess

import pytest

from flota.stacks.compose.writing import to_yaml
from flota.stacks.translation.for_docker import for_swarm, without_digests
from flota.stacks.translation.stack import translate
from tests.needs import TOOLS
from tests.unit.stacks.exports import exported
from tests.unit.stacks.helpers import stack
from tests.unit.stacks.projects import CASES


@pytest.mark.slow
@pytest.mark.needs("docker-newest")
def test_dockers_stack_parser_accepts_the_example_stacks(tmp_path):
    errors = {}
    for case in CASES:
        made = exported(translate(case.load(), "shop"))
        for_swarm(made)
        (tmp_path / "stack.yml").write_text(to_yaml(made.tree))
        # The parser needs no daemon.
        command = [TOOLS["docker-newest"], "-H", f"unix://{tmp_path}/none.sock", "stack", "config", "-c", "stack.yml"]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
        if done.returncode:
            errors[case.name] = done.stderr
    assert errors == {}


def test_what_swarm_lacks_is_named():
    made = exported(stack("services: {web: {image: x, ports: ['127.0.0.1:80:80'], x-flota: {strategy: binpack}}}"))
    for_swarm(made)
    assert made.tree["services"]["web"]["ports"] == [
        {"target": 80, "protocol": "tcp", "mode": "ingress", "published": 80}
    ]
    assert made.warnings == ["service web: Docker Swarm lacks x-flota, ports.host_ip"]


def test_only_local_images_lose_their_digests():
    local, pulled = f"app:1@sha256:{'1' * 64}", f"db:1@sha256:{'2' * 64}"
    made = exported(stack(f"services: {{app: {{image: '{local}'}}, db: {{image: '{pulled}'}}}}"))
    without_digests(made, [local])
    assert [service["image"] for service in made.tree["services"].values()] == ["app:1", pulled]
    assert made.warnings == ["no registry has confirmed image app:1: flota image save app:1 | docker load"]
