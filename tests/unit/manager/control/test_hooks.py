"""Hooks and network health checks in specs: validation, rights, images, and which task runs a step."""

import pytest

from flota.manager.access.fields import admin_fields
from flota.manager.operations.images.registries import check_registry_allowed
from flota.manager.operations.images.signatures import Unproven, check_signed
from flota.rpc.errors import InvalidArgument
from flota.specs.services.health_checks import health_host
from flota.specs.services.hooks import has_release_task, runs_service_steps_in_task
from flota.v1.objects_pb2 import Cluster
from tests.unit.cli.service_flags import created, updated
from tests.unit.specs.round_trips import check_api, check_compose_file
from tests.unit.stacks.helpers import refusal, spec

VOLUMES = "volumes: {local: , share: {driver_opts: {type: nfs, device: ':/x', o: addr=nas}}}"
STEP = "pre_start: [{command: migrate}]"


def test_hooks_survive_export_and_docker_clients():
    made = spec(
        "pre_start: [{image: b, per_replica: true}, {command: a 'b c', user: 7, environment: [A, B=1, C]}], "
        "post_start: [{command: [a], working_dir: /a, privileged: true}], pre_stop: [{command: z}]",
        environment={"A": "shell"},
    )
    step = made.task.container.pre_start[1]
    assert (step.command, step.user, step.env) == (["a", "b c"], "7", ["A=shell", "B=1"])
    assert list(admin_fields(made)) == ["a privileged hook"]
    check_api(made)
    del made.task.networks[:]
    check_compose_file(made)


@pytest.mark.parametrize(
    ("keys", "why"),
    [
        ("post_start: [{user: a}]", "needs a command"),
        ("pre_stop: [{command: a, image: b}]", "pre_stop[0].image"),
        ("pre_start: [{image: 'A B'}]", "pre_start[0].image"),
        ("pre_start: [{command: a, working_dir: b}]", "an absolute path"),
        ("pre_stop: [{command: a, environment: {A: '{{secret \"a\"}}'}}]", "only the service's own variables"),
        (f"{STEP}, scale: 2, volumes: ['local:/a']", "volume s_local differs from node to node"),
        (f"{STEP}, deploy: {{mode: global-job}}", "it is a job"),
        ("healthcheck: {test: a}, x-flota: {health_tcp: 80}", "one kind of health check"),
        ("x-flota: {health_http: /up}", "PORT[/PATH] is needed"),
        ("x-flota: {health_http: '80/a b'}", "PORT[/PATH] is needed"),
    ],
)
def test_invalid_hooks_and_health_checks_are_refused(keys, why):
    assert why in refusal(f"services: {{web: {{image: x, {keys}}}}}\n{VOLUMES}")


@pytest.mark.parametrize(
    ("keys", "in_task"),
    [
        ("scale: 1", False),
        ("scale: 2, volumes: ['share:/a']", False),
        ("volumes: ['share:/a']", True),
        ("volumes: ['local:/a']", True),
        ("deploy: {mode: replicated-job}", True),
    ],
)
def test_either_the_only_task_or_a_release_task_runs_a_step(keys, in_task):
    made = spec(f"{STEP}, {keys}", VOLUMES)
    assert (runs_service_steps_in_task(made), has_release_task(made)) == (in_task, not in_task)


class Rules:
    def __init__(self, **rules):
        self.cluster = Cluster(spec=rules)
        self.clusters = [self.cluster]


def test_a_steps_image_is_subject_to_registry_and_signature_policies():
    made = spec("pre_start: [{image: other.example.com/tool}]")
    with pytest.raises(InvalidArgument, match=r"other\.example\.com/tool"):
        check_registry_allowed(Rules(allowed_registries=["docker.io"]), made)
    with pytest.raises(Unproven, match=r"other\.example\.com/tool"):
        check_signed(Rules(required_signatures=[{"registry": "other.example.com"}]), made, {})


def test_a_health_check_replaces_other_kinds_and_uses_the_route_host_of_its_port():
    routes = ("--route=*.example.com,port=81", "--route=a.example.com", "--route=b.example.com,port=81")
    made = updated(created("--health-cmd=true", *routes, "busybox"), "--health-http=81/up")
    assert (made.task.container.healthcheck.test, health_host(made)) == ([], "b.example.com")
    check = updated(made, "--health-tcp=5432").task.container.healthcheck
    assert (check.http, check.tcp) == ("", 5432)
