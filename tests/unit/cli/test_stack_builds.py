"""Stacks with `build:`: the order of builds, the images that services get, and previews."""

import asyncio

import pytest

from flota.client.images.image_pins import keep_mounts_pinned
from flota.client.stacks.building import run_builds, use_images
from flota.stacks.build_architectures import Swarm
from flota.stacks.errors import ComposeError
from flota.v1.objects_pb2 import Service
from tests.unit.cli.built_stacks import BUILT, inline, stack_of

AMD64 = Swarm("amd64")


async def run_all(stack):
    """Return the options of each build, in the order in which the builds finish."""
    finished = {}

    async def run(one, options):
        await asyncio.sleep(0)
        finished[one.service] = options
        return f"{one.names[0]}@id-of-{one.service}"

    use_images(stack, await run_builds(stack, run, AMD64), AMD64)
    return finished


@pytest.mark.parametrize(
    "api",
    [
        inline("FROM shop-core"),
        inline("FROM docker.io/library/shop-core:latest AS shop-core"),
        inline("ARG B\\nFROM $$B", "args: {B: shop-core}"),
        inline("FROM x\\nCOPY --from=shop-core a b"),
        inline("FROM x\\nRUN --mount=from=shop-core,target=/a true"),
        inline("FROM x", "additional_contexts: {x: 'docker-image://shop-core'}"),
        inline("FROM x", "additional_contexts: {x: 'service:core'}"),
        inline("FROM x") + ", depends_on: [db]",
    ],
)
async def test_a_build_gets_the_id_of_the_image_that_it_needs(api):
    finished = await run_all(stack_of(api=api, db="image: db, depends_on: [core]", core=inline("FROM x")))
    assert list(finished) == ["core", "api"]
    assert dict(finished["api"].image_ids) == {"shop-core": "id-of-core"}
    if "service:" in api:
        assert dict(finished["api"].contexts) == {"x": "docker-image://shop-core@id-of-core"}


async def test_builds_share_a_group_per_deploy_and_a_series_per_service():
    first, second = [await run_all(stack_of(a=inline("FROM x"), b=inline("FROM x"))) for _ in range(2)]
    assert first["a"].group == first["b"].group != second["a"].group
    assert first["a"].series == second["a"].series != first["b"].series


async def test_a_from_instruction_overrides_an_opposite_depends_on():
    stack = stack_of(api=inline("FROM shop-core"), core=inline("FROM x") + ", depends_on: [api]")
    assert list(await run_all(stack)) == ["core", "api"]


async def test_a_cycle_of_base_images_is_refused():
    with pytest.raises(ComposeError, match="built on each other: a → b → a"):
        await run_all(stack_of(a=inline("FROM shop-b"), b=inline("FROM shop-a")))


async def test_each_service_gets_its_own_build_even_under_a_shared_name():
    stack = stack_of(
        a="image: app, " + inline("FROM app", "target: ''"),
        b="image: app, " + inline("FROM app"),
        c="image: 'app:latest', volumes: [{type: image, source: app, target: /app}]",
    )
    assert not any(options.image_ids for options in (await run_all(stack)).values())
    assert [spec.task.container.image for spec in stack.services] == ["app@id-of-a", "app@id-of-b", "app@id-of-b"]
    assert stack.services[2].task.container.mounts[0].source == "app@id-of-b"


async def test_a_pre_start_step_keeps_the_built_image_after_a_deploy_without_a_build():
    services = {"a": "image: app, " + inline("FROM x"), "b": "image: x, pre_start: [{image: app}, {command: c}]"}
    built, later = stack_of(**services), stack_of(**services)
    await run_all(built)
    keep_mounts_pinned(later.services, {spec.annotations.name: Service(spec=spec) for spec in built.services})
    for stack in (built, later):
        assert [step.image for step in stack.services[1].task.container.pre_start] == ["app@id-of-a", ""]


async def test_independent_builds_run_in_parallel_and_a_failure_cancels_the_others():
    both, cancelled = asyncio.Barrier(2), []

    async def run(one, options):
        await both.wait()
        if one.service == "a":
            raise OSError("a fails")
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.append(one.service)

    stack = stack_of(a=inline("FROM x"), b=inline("FROM x"), c=inline("FROM shop-a"))
    with pytest.raises(OSError, match="a fails"):
        await asyncio.wait_for(run_builds(stack, run, AMD64), 60)
    assert cancelled == ["b"]


@pytest.fixture
def file(tmp_path):
    (tmp_path / "Dockerfile").write_text("FROM busybox")
    (tmp_path / "compose.yml").write_text("services: {web: {build: ., deploy: {replicas: 0}}}")
    return str(tmp_path / "compose.yml")


@pytest.mark.parametrize("resolving", ["always", "changed", "never"])
def test_a_deploy_uses_the_built_image_even_if_a_registry_has_the_same_name(swarm, flota, file, tmp_path, resolving):
    swarm.agent.registry = {"shop-web": "sha256:" + "1" * 64}
    (tmp_path / "first.yml").write_text("services: {web: {image: shop-web, deploy: {replicas: 0}}}")
    assert flota("stack", "deploy", "-d", "-c", str(tmp_path / "first.yml"), "shop").status == 0
    assert flota("stack", "deploy", "-d", "--build", "--resolve-image", resolving, "-c", file, "shop").status == 0
    assert swarm.cluster.service("shop_web").spec.task.container.image == f"shop-web:latest@{BUILT}"


def test_a_service_without_an_image_can_be_previewed(swarm, flota, file):
    config = flota("stack", "config", "-c", file)
    assert (config.status, "build:" in config.out, "image:" in config.out) == (0, True, False)
    assert "build" not in flota("stack", "lint", "-c", file).out.replace(file, "")
    previews = (["diff"], ["deploy", "--plan"], ["deploy", "--plan", "--build"])
    for command in previews:
        done = flota("stack", *command, "-c", file, "shop")
        assert (done.status, "shop_web" in done.out) == (2, True)
    assert swarm.agent.built is None
    flota("stack", "deploy", "-d", "--build", "-c", file, "shop")
    for command in previews:
        done = flota("stack", *command, "-c", file, "shop")
        assert (done.status, "does not show whether the image changes" in done.err) == (0, "--build" in command)
