"""A deploy ends a sharing that any earlier file has declared, and keeps one that an admin has set by hand."""

import copy

import pytest

from flota.specs.access.ownership import SHARED, STACK
from tests.unit.cli.stacks import deploy, write

pytestmark = pytest.mark.slow


@pytest.fixture
def deploy_service(swarm, flota, tmp_path):
    def deploy_service(name, labels=""):
        text = f"services: {{{name}: {{image: app, deploy: {{replicas: 0, labels: {{{labels}}}}}}}}}"
        assert deploy(flota, write(tmp_path, text)).status == 0
        return swarm.cluster.service(f"shop_{name}").spec.annotations.labels.get(SHARED)

    return deploy_service


def test_a_stack_that_is_deployed_from_separate_files(deploy_service, flota):
    deploy_service("web", f"{SHARED}: blog")
    flota("service", "update", "-d", "--label-add", f"{SHARED}=blog,wiki", "shop_web")
    deploy_service("api")
    assert deploy_service("web") == "wiki"


@pytest.mark.parametrize(
    ("as_given", "kept"),
    [
        pytest.param(b'{"shared":["blog"]}', "wiki", id="deployed by Docker's client"),
        pytest.param(b'{"omitted":[]}', None, id="deployed by Docker's client through an earlier release"),
        pytest.param(b"", "blog,wiki", id="created by hand"),
    ],
)
def test_a_service_that_no_revision_has(deploy_service, swarm, flota, as_given, kept):
    labels = "--label", f"{STACK}=shop", "--label", f"{SHARED}=blog,wiki"
    flota("service", "create", "-d", "--name", "shop_web", "--replicas", "0", *labels, "app")
    service = copy.deepcopy(swarm.cluster.service("shop_web"))
    service.as_given = as_given
    swarm.run(swarm.cluster.put(service))
    assert deploy_service("web") == kept
