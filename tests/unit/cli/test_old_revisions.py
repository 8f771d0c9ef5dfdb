"""The images of old revisions on a full disk: which may give way, the event, and rollbacks afterwards."""

import copy

import pytest

from flota.manager.dispatcher.images.needed import NeededImages
from flota.specs.images.image_ownership import namespace_of
from flota.v1.types_pb2 import NodeState
from tests.unit.cli.stacks import deploy, write

pytestmark = pytest.mark.slow


def id_of(version):
    return f"sha256:{str(version) * 64}"


def image_of(version, name="web"):
    return f"{name}@{id_of(version)}"


@pytest.fixture
def deploy_version(flota, tmp_path):
    def deploy_version(version, name="web"):
        text = f"services: {{web: {{image: '{image_of(version, name)}', deploy: {{replicas: 0}}}}}}"
        assert deploy(flota, write(tmp_path, text), "--resolve-image", "never").status == 0

    return deploy_version


def protected_versions(swarm):
    ids = [id_of(version) for version in range(1, 6)]
    needed = swarm.run(NeededImages(swarm.cluster.store).among(ids, recent_only=True))
    return [ids.index(image_id) + 1 for image_id in needed]


def remove_from_node(swarm, *versions):
    (node,) = swarm.cluster.store.nodes
    swarm.run(NeededImages(swarm.cluster.store).record_removal(node.id, [id_of(version) for version in versions]))


def running_image(swarm):
    return swarm.cluster.service("shop_web").spec.task.container.image


def test_the_running_and_the_previous_version_never_give_way(swarm, flota, deploy_version):
    for version in (1, 2, 3, 4):
        deploy_version(version)
    assert protected_versions(swarm) == [3, 4]
    # The previous spec now has the present image.
    flota("service", "update", "-d", "--label-add", "team=shop", "shop_web")
    assert protected_versions(swarm) == [3, 4]
    flota("service", "rollback", "-d", "--to", "2", "shop_web")
    assert protected_versions(swarm) == [1, 2, 3, 4]


def test_a_service_outside_a_stack_keeps_the_version_before_a_scaling(swarm, flota):
    flota("service", "create", "-d", "--no-resolve-image", "--name", "web", image_of(1))
    for version in (2, 3):
        flota("service", "update", "-d", "--no-resolve-image", "--image", image_of(version), "web")
    flota("service", "scale", "-d", "web=2")
    flota("service", "scale", "-d", "web=3")
    assert protected_versions(swarm) == [2, 3]


def test_a_removal_is_an_event_and_ends_the_copying_of_the_image(swarm, flota, deploy_version):
    for version in (1, 2, 3, 4):
        deploy_version(version)
    remove_from_node(swarm, 1)
    events = flota("events", "--since", "0", "--until", "0s", "--filter", "type=node").lines
    assert "images.removed=" in events[-1]
    assert "disk was full" in events[-1]
    needed = NeededImages(swarm.cluster.store)
    assert {use.image for use in swarm.run(needed.uses())} == {image_of(version) for version in (2, 3, 4)}
    # Another node still has the image, and the service returns to it.
    assert flota("stack", "rollback", "--to", "1", "shop").status == 0
    assert image_of(1) in {use.image for use in swarm.run(needed.uses())}


@pytest.mark.parametrize("command", ["stack rollback --to 1 shop", "service rollback -d --to 1 shop_web"])
@pytest.mark.parametrize(
    ("name", "was_removed", "is_lost", "is_refused"),
    [
        pytest.param("web", True, True, True, id="a full disk has removed the last copy"),
        pytest.param("web", True, False, False, id="another node has a copy"),
        pytest.param("web", False, True, False, id="a registry may have an image that no node has"),
        pytest.param(f"{namespace_of('shop')}web", False, True, True, id="no registry has the build of a commit"),
    ],
)
def test_a_rollback_to_an_image_that_is_gone_changes_nothing(
    swarm, flota, deploy_version, command, name, was_removed, is_lost, is_refused
):
    for version in (1, 2, 3):
        deploy_version(version, name)
    if was_removed:
        remove_from_node(swarm, 1)
    swarm.operations.is_image_lost = lambda reference: is_lost
    done = flota(*command.split())
    assert (done.status, "is gone" in done.err) == (int(is_refused), is_refused)
    assert running_image(swarm) == image_of(3 if is_refused else 1, name)


def test_a_stack_rollback_does_not_need_the_image_of_a_job_that_it_leaves_alone(swarm, flota, tmp_path):
    for version in (1, 2):
        job = f"{{image: '{image_of(version + 2, 'migrate')}', deploy: {{mode: replicated-job}}}}"
        text = f"services: {{migrate: {job}, web: {{image: '{image_of(version)}', deploy: {{replicas: 0}}}}}}"
        assert deploy(flota, write(tmp_path, text), "-d", "--resolve-image", "never").status == 0
    remove_from_node(swarm, 3)
    swarm.operations.is_image_lost = lambda reference: reference == id_of(3)
    done = flota("stack", "rollback", "-d", "--to", "1", "shop")
    assert (done.status, running_image(swarm)) == (0, image_of(1)), done.err


@pytest.mark.parametrize(("hostname", "is_refused"), [("w1", False), ("m1", True)])
def test_a_service_of_a_node_that_is_down_rolls_back_to_an_image_that_no_other_node_has(
    swarm, flota, hostname, is_refused
):
    swarm.run(swarm.cluster.add_node("w1"))
    first, second = (image_of(version, f"{namespace_of('shop')}web") for version in (1, 2))
    flags = "-d", "--no-resolve-image"
    flota("service", "create", *flags, "--name", "shop_web", "--constraint", f"node.hostname=={hostname}", first)
    flota("service", "update", *flags, "--image", second, "shop_web")
    node = copy.deepcopy(swarm.cluster.node("w1"))
    node.status.state = NodeState.NODE_STATE_DOWN
    swarm.run(swarm.cluster.put(node))
    swarm.operations.is_image_lost = lambda reference: True
    done = flota("service", "rollback", "-d", "shop_web")
    assert (done.status, running_image(swarm)) == ((1, second) if is_refused else (0, first))
