"""The images of scheduled jobs are fetched ahead of their runs, and a deploy warns of what it has learnt."""

import asyncio
from random import Random

import pytest

from flota.base.background import cancel
from flota.manager.controllers import job_images
from flota.manager.controllers.job_images import JobImages
from flota.manager.dispatcher.images.holders import ImageHolders
from flota.rpc.errors import PermissionDenied
from flota.v1.control_pb2 import CreateServiceRequest
from flota.v1.images_pb2 import HeldImages
from flota.v1.local_pb2 import PrefetchImagesResponse
from flota.v1.specs_pb2 import ServiceSpec
from tests.unit.manager.control.cluster import ControlPlane


class Nodes:
    """Workers, for which the image `checked` has a HEALTHCHECK, `refused` fails, and `slow` awaits `layers`."""

    def __init__(self, cluster):
        self.cluster, self.pulls, self.holders = cluster, asyncio.Queue(), ImageHolders(Random(0), lambda _: "")
        self.layers = asyncio.Event()

    async def prefetch(self, node_id, request):
        (image,) = request.references
        if request.inspects_only:
            return PrefetchImagesResponse(has_health_check="checked" in image)
        self.pulls.put_nowait(
            (self.cluster.store.nodes.get(node_id).description.hostname, image, request.registry_auth)
        )
        if image == "refused":
            raise PermissionDenied("the registry refuses the login")
        if "slow" in image:
            await self.layers.wait()
        return PrefetchImagesResponse()


@pytest.fixture
async def nodes(monkeypatch):
    monkeypatch.setattr(job_images, "ANSWER_SECONDS", 3600)
    cluster = ControlPlane()
    await cluster.begin()
    await cluster.add_node("w1")
    nodes = Nodes(cluster)
    for node in cluster.store.nodes:
        nodes.holders.put(node.id, HeldImages())

    async def no_helper(image):
        return ""

    nodes.images = JobImages(cluster.store, cluster.clock, lambda: nodes.holders, nodes.prefetch, no_helper)
    running = asyncio.create_task(nodes.images.run())
    await asyncio.sleep(0)
    yield nodes
    await cancel(running)


def job(image, login="", **container):
    task = {"container": {"image": image, "registry_auth": login, **container}}
    task["placement"] = {"constraints": ["node.hostname==w1"]}
    return ServiceSpec(annotations={"name": "report"}, task=task, replicated_job={}, schedule={"cron": "0 3 * * *"})


@pytest.mark.parametrize(
    ("spec", "warning"),
    [
        (job("plain", "token"), None),
        (job("refused", "token"), "could not be fetched, so its runs may fail: the registry refuses the login"),
        (job("slow", "token"), "is still being fetched"),
        (job("slow"), None),
        (job("checked-slow"), "has the health check of its image"),
        (job("checked", healthcheck={"retries": 5}), "has the health check of its image"),
        (job("checked", healthcheck={"test": ["NONE"]}), None),
        (job("checked", healthcheck={"test": ["CMD", "true"]}), None),
    ],
)
async def test_a_deploy_fetches_with_its_login_and_warns_without_waiting_for_the_image(
    nodes, monkeypatch, spec, warning
):
    if warning == "is still being fetched":
        # Only this wait ends at the deadline.
        monkeypatch.setattr(job_images, "ANSWER_SECONDS", 0.2)
    warnings = await nodes.images.fetch_for_deploy([spec], False)()
    assert await nodes.pulls.get() == ("w1", spec.task.container.image, spec.task.container.registry_auth)
    assert [warning in text for text in warnings] == ([True] if warning else [])


@pytest.mark.parametrize(("login", "detach"), [("", False), ("token", True)])
async def test_a_deploy_that_is_detached_or_has_no_login_does_not_wait_for_layers(nodes, login, detach):
    warnings = await asyncio.wait_for(nodes.images.fetch_for_deploy([job("checked-slow", login)], detach)(), 10)
    assert "health check" in warnings[0]
    assert len(warnings) == 1 + bool(login)


async def test_a_deploy_with_a_login_waits_for_layers_that_arrive_soon(nodes):
    warnings = asyncio.ensure_future(nodes.images.fetch_for_deploy([job("slow", "token")], False)())
    await nodes.pulls.get()
    assert not (await asyncio.wait([warnings], timeout=0.05))[0]
    nodes.layers.set()
    assert await warnings == []


async def test_only_active_scheduled_jobs_are_fetched(nodes):
    stopped, unscheduled = job("checked"), job("checked")
    stopped.stopped = True
    unscheduled.ClearField("schedule")
    assert await nodes.images.fetch_for_deploy([stopped, unscheduled], False)() == []
    assert nodes.pulls.empty()


async def test_an_image_that_only_nodes_have_is_inspected_but_not_pulled(nodes):
    held = HeldImages(images=[{"id": "sha256:" + "a" * 64, "tags": ["docker.io/library/checked:latest"]}])
    nodes.holders.put(nodes.cluster.node("m1").id, held)
    (warning,) = await nodes.images.fetch_for_deploy([job("checked")], False)()
    assert "health check" in warning
    assert nodes.pulls.empty()


async def test_a_job_outside_a_stack_is_fetched_too(nodes):
    await nodes.cluster.control.CreateService(CreateServiceRequest(spec=job("plain")), None)
    assert await nodes.pulls.get() == ("w1", "plain", "")
