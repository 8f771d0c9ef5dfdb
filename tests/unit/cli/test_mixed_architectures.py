"""Stacks with `build:` in a swarm of amd64 and arm64 nodes: per-architecture builds and placement."""

import asyncio
import copy

import pytest

from flota.client.errors import ClientError
from flota.client.images.image_pins import keep_mounts_pinned
from flota.client.stacks.building import run_builds, use_images
from flota.specs.services.task_images import for_node, images_of
from flota.stacks.build_architectures import Swarm
from flota.v1.local_pb2 import Image
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.types_pb2 import NodeState, Placement, Platform
from tests.unit.cli.built_stacks import BUILT, inline, stack_of

BUILD, BOTH = inline("FROM x"), ["amd64", "arm64"]
FOR_ARM = "sha256:" + "cd" * 32
WITH_MOUNT = "image: nginx, volumes: [{type: image, source: shop-core, target: /data}]"
WITH_STEP = "image: nginx, pre_start: [{image: shop-core}]"


def node(architecture, state=NodeState.NODE_STATE_READY):
    made = Node(id=architecture)
    made.status.state = state
    if architecture:
        made.description.platform.os, made.description.platform.architecture = "linux", architecture
    return made


AMD, ARM = node("x86_64"), node("aarch64")
# The last node has not reported its platform yet.
MIXED = Swarm("amd64", [AMD, ARM, node("")])


def constrained(constraint):
    return f"{BUILD}, deploy: {{placement: {{constraints: [{constraint}]}}}}"


def architectures(spec):
    return [one.architecture for one in spec.task.placement.platforms]


async def build(stack, swarm=MIXED, fails=()):
    """Return the options by service and architecture, and the warnings."""
    ran = {}

    async def run(one, options):
        architecture = options.platform.split("/")[1]
        assert (one.service, architecture) not in ran
        ran[one.service, architecture] = options
        if (one.service, architecture) in fails:
            raise ClientError("it broke")
        return f"{one.names[0]}@{one.service}-{architecture}"

    return ran, use_images(stack, await run_builds(stack, run, swarm), swarm)


@pytest.mark.parametrize(
    ("service", "wanted"),
    [
        (BUILD, BOTH),
        (constrained("node.platform.arch==arm64"), ["arm64"]),
        (constrained("node.platform.arch==aarch64"), ["arm64"]),
        (constrained("node.labels.not==yet"), BOTH),
        (f"{BUILD}, platform: linux/arm64/v8", ["arm64"]),
        (f"{BUILD}, platform: linux/x86_64", ["amd64"]),
        (inline("FROM x", "platforms: [linux/amd64, linux/arm64/v8, linux/riscv64]"), BOTH),
    ],
)
async def test_an_image_is_built_once_for_each_architecture_on_which_its_service_may_run(service, wanted):
    stack = stack_of(web=service)
    ran, warnings = await build(stack)
    assert (sorted(ran), warnings) == ([("web", one) for one in wanted], [])
    assert architectures(stack.services[0]) == wanted


async def test_a_platform_that_no_node_supports_is_not_substituted():
    stack = stack_of(web=f"{BUILD}, platform: linux/riscv64")
    await build(stack)
    assert architectures(stack.services[0]) == ["riscv64"]


async def test_a_node_gets_its_own_images_and_no_variants():
    stack = stack_of(web=BUILD + ", volumes: [{type: image, source: shop-data, target: /data}]", data=inline("FROM y"))
    await build(stack)
    task = Task(spec=next(one.task for one in stack.services if one.annotations.name == "shop_web"))
    task.spec.container.pre_start.add(image=task.spec.container.image)
    for one, name in ((AMD, "amd64"), (ARM, "arm64")):
        web, data = f"shop-web@web-{name}", f"shop-data@data-{name}"
        assert images_of(for_node(task, one).spec) == [web, data, web]
        assert not for_node(task, one).spec.container.image_variants


async def test_a_base_image_is_built_for_the_architectures_of_its_dependents():
    ran, _ = await build(stack_of(api=inline("FROM shop-core"), core=f"{BUILD}, platform: linux/amd64"))
    assert [ran["api", one].image_ids["shop-core"] for one in BOTH] == ["core-amd64", "core-arm64"]


async def test_a_pre_start_image_is_built_for_the_architectures_of_its_service():
    stack = stack_of(core=f"{BUILD}, platform: linux/amd64", front=WITH_STEP)
    await build(stack)
    assert images_of(for_node(Task(spec=stack.services[1].task), ARM).spec) == ["nginx", "shop-core@core-arm64"]


async def test_a_built_pre_start_image_restricts_its_service_to_the_built_architectures():
    stack = stack_of(core=BUILD, front=WITH_STEP)

    async def run(one, options):
        return "shop-core@id"

    use_images(stack, await run_builds(stack, run, Swarm("amd64")), Swarm("amd64"))
    assert architectures(stack.services[1]) == ["amd64"]


@pytest.mark.parametrize("front", [WITH_MOUNT, WITH_STEP])
async def test_a_deploy_without_builds_adds_no_architecture_that_a_mount_or_step_lacks(front):
    built, later = (stack_of(core=BUILD, front=front) for _ in range(2))
    await build(built, fails={("core", "arm64")})
    # The platforms that the registry reports for nginx.
    later.services[1].task.placement.platforms.extend(Platform(os="linux", architecture=one) for one in BOTH)
    keep_mounts_pinned(later.services, {spec.annotations.name: Service(spec=spec) for spec in built.services})
    assert architectures(later.services[1]) == ["amd64"]


@pytest.mark.parametrize("front", [WITH_MOUNT, WITH_STEP])
async def test_a_failed_build_restricts_dependent_services_to_the_other_architecture_with_a_warning(front):
    stack = stack_of(api=inline("FROM shop-core"), core=BUILD, front=front)
    _, warnings = await build(stack, fails={("core", "arm64")})
    assert [architectures(spec) for spec in stack.services] == [["amd64"]] * 3
    start = "runs only on amd64: its build for arm64 failed"
    assert sorted(warnings) == [
        f"service shop_api {start}: it is built on the image of core, which has failed",
        f"service shop_core {start}: it broke",
        f"service shop_front {start}: it broke",
    ]


async def test_an_architecture_that_is_not_built_causes_a_warning():
    ran, [warning] = await build(stack_of(web=inline("FROM x", "platforms: [linux/amd64]")), MIXED)
    assert list(ran) == [("web", "amd64")]
    assert warning == "service shop_web runs only on amd64: the platforms of its build do not include arm64"


async def test_a_failed_build_is_an_error_if_it_would_remove_a_service_from_active_nodes():
    before = {"shop_web": Placement(platforms=[Platform(os="linux", architecture=one) for one in BOTH])}
    with pytest.raises(ClientError, match="it broke"):
        await build(stack_of(web=BUILD), Swarm("amd64", [AMD, ARM], before), fails={("web", "arm64")})
    swarm = Swarm("amd64", [AMD, node("aarch64", NodeState.NODE_STATE_DOWN)], before)
    assert (await build(stack_of(web=BUILD), swarm, fails={("web", "arm64")}))[1]


async def test_a_service_is_not_moved_off_its_platform():
    stack = stack_of(web=f"{BUILD}, platform: linux/arm64")
    # Only the node's own architecture was built.
    built = await run_builds(
        stack_of(web=BUILD), lambda one, options: asyncio.sleep(0, "web@amd64"), Swarm("amd64", [AMD])
    )
    with pytest.raises(ClientError, match="shop_web has no image for the nodes on which it may run"):
        use_images(stack, built, MIXED)


@pytest.fixture
def deploy(swarm, flota, tmp_path):
    """Return a function that deploys a stack whose services share one image."""
    swarm.agent.description.platform.CopyFrom(Platform(os="linux", architecture="amd64"))
    (tmp_path / "Dockerfile").write_text("FROM busybox")

    def run(*flags, services=("web",)):
        texts = (f"  {name}: {{image: app, build: ., deploy: {{replicas: 0}}}}\n" for name in services)
        (tmp_path / "compose.yml").write_text("services:\n" + "".join(texts))
        done = flota("stack", "deploy", "-d", *flags, "-c", str(tmp_path / "compose.yml"), "shop")
        assert done.status == 0, done.err
        return done

    return run


def add_arm(swarm):
    swarm.run(swarm.cluster.add_node("arm1"))
    added = copy.deepcopy(swarm.cluster.node("arm1"))
    added.description.platform.architecture = "aarch64"
    swarm.run(swarm.cluster.put(added))
    swarm.disks.built = Image(id=FOR_ARM)


def deployed(swarm, name="shop_web"):
    spec = swarm.cluster.service(name).spec
    return architectures(spec), [image.partition("@")[2] for image in images_of(spec.task)]


def test_the_next_build_includes_a_new_architecture_and_a_rollback_takes_it_away(swarm, flota, deploy):
    deploy("--build")
    add_arm(swarm)
    deploy("--build")
    assert deployed(swarm) == (BOTH, [BUILT, FOR_ARM])
    assert "it has other images for arm64" in flota("stack", "export", "shop").err
    assert flota("stack", "rollback", "-d", "shop").status == 0
    assert deployed(swarm) == (["amd64"], [BUILT])


def test_a_deploy_without_builds_keeps_the_images_of_all_architectures(swarm, flota, deploy):
    add_arm(swarm)
    deploy("--build")
    # Simulate the arm64 node being down: the name resolves only to this node's image.
    swarm.agent.registry, swarm.agent.images = {}, [Image(id=BUILT, references=["app"])]
    swarm.agent.platforms, swarm.agent.named_at = [Platform(os="linux", architecture="amd64")], 1
    assert "shop_web keeps its images for several architectures" in deploy(services=("web", "new")).err
    assert deployed(swarm) == deployed(swarm, "shop_new") == (BOTH, [BUILT, FOR_ARM])
    assert "keeps its images" in flota("service", "update", "-d", "--image", "app", "shop_web").err
    assert deployed(swarm) == (BOTH, [BUILT, FOR_ARM])
    swarm.agent.images = [Image(id=BUILT, references=["other"])]
    assert flota("service", "update", "-d", "--image", "other", "shop_web").status == 0
    assert deployed(swarm) == (["amd64"], [BUILT])


def test_a_global_service_says_which_nodes_it_skips(swarm, flota):
    add_arm(swarm)
    swarm.agent.registry, swarm.agent.platforms = {"app": BUILT}, [Platform(os="linux", architecture="amd64")]
    done = flota("service", "create", "-d", "--name", "web", "--mode", "global", "app")
    assert "the service gets no task on arm64 nodes: it is for linux/amd64" in done.err
