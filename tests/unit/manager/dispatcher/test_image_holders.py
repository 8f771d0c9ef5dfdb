"""The leader learns from heartbeats which node has which image, and tells nodes where to fetch one."""

from collections import Counter
from random import Random

from flota.manager.dispatcher.images.holders import ImageHolders
from flota.manager.dispatcher.images.layer_claims import LayerClaims
from flota.v1.dispatcher_pb2 import HeartbeatRequest
from flota.v1.images_pb2 import (
    ClaimLayerRequest,
    GetImageAccessRequest,
    GetImageHoldersRequest,
    GetImageHoldersResponse,
    HeldImage,
    HeldImages,
)
from flota.v1.objects_pb2 import Service, ServiceHistory
from tests.unit.manager.dispatcher.swarm import MANAGER, Agent, DispatcherSwarm, task

ID = "sha256:" + "1" * 64
NAME = "docker.io/library/app:latest"


async def ask(agent: Agent, reference: str) -> GetImageHoldersResponse:
    return await agent.stub.GetImageHolders(GetImageHoldersRequest(reference=reference), wait_for_ready=True)


async def allowed(agent: Agent, node_id: str) -> bool:
    request = GetImageAccessRequest(node_id=node_id, image_id=ID)
    return (await agent.stub.GetImageAccess(request, wait_for_ready=True)).allowed


async def test_a_worker_can_look_up_only_the_images_of_its_own_tasks(swarm: DispatcherSwarm) -> None:
    one, two = await swarm.node("n1"), await swarm.node("n2")
    await one.join()
    await two.join()
    held = HeldImages(port=7946, images=[HeldImage(id=ID, tags=[NAME])])
    await one.stub.Heartbeat(HeartbeatRequest(session_id=one.session_id, images=held))
    assert await ask(two, ID) == await ask(two, NAME) == GetImageHoldersResponse()

    assert not await allowed(one, "n2")
    for number, image in enumerate((f"app:latest@{ID}", "app")):
        made = task(f"t{number}", "n2")
        made.spec.container.image = image
        await swarm.create(made)
    for reference in (ID, NAME):
        (holder,) = (await ask(two, reference)).holders
        assert (holder.node_id, holder.address) == ("n1", "10.1.0.1:7946")
    assert await allowed(one, "n2")
    assert not await allowed(one, "gone")
    swarm.identity("n3", MANAGER)
    assert (await ask(swarm.agent("n3"), NAME)).id == ID, "a manager's node resolves names"


async def test_a_node_may_fetch_the_image_of_an_update_to_its_services(swarm: DispatcherSwarm) -> None:
    full, layer = f"docker.io/library/app@{ID}", "sha256:" + "2" * 64
    agents = [await swarm.node(name) for name in ("n1", "n2", "n3", "n4")]
    service = Service(id="s9")
    service.spec.annotations.name = "app"
    service.spec.task.container.image = f"app:2@{ID}"
    service.spec.task.placement.constraints.append("node.id!=n3")
    await swarm.create(service)
    for number, agent in enumerate(agents, 1):
        await agent.join()
        await agent.stub.Heartbeat(HeartbeatRequest(session_id=agent.session_id, images=HeldImages(port=7946)))
        if number < 4:
            made = task(f"t{number}", f"n{number}")
            made.service_id, made.spec.container.image = "s9", "app:1"
            await swarm.create(made)

    async def may_have(node_id: str, reference: str = full) -> bool:
        request = GetImageAccessRequest(node_id=node_id, reference=reference)
        return (await agents[0].stub.GetImageAccess(request)).allowed

    assert [await may_have(name) for name in ("n2", "n3", "n4", "gone")] == [True, False, False, False]
    assert not await may_have("n2", f"elsewhere.test/app@{ID}")
    claims = [await one.stub.ClaimLayer(ClaimLayerRequest(reference=full, digest=layer)) for one in reversed(agents)]
    assert [[source.node_id for source in claim.sources] for claim in claims] == [[], [], [], ["n2"]]


async def test_a_private_image_is_granted_only_to_services_with_an_accepted_login(swarm: DispatcherSwarm) -> None:
    digest, agent = "sha256:" + "3" * 64, await swarm.node("n1")
    await agent.join()
    held = HeldImages(port=7946, images=[HeldImage(id=ID, digests=[digest], private_repositories=["r.test/app"])])
    await agent.stub.Heartbeat(HeartbeatRequest(session_id=agent.session_id, images=held))
    logins = {"ran": "ours", "sibling": "ours", "anonymous": "", "guessing": "theirs"}
    await swarm.create(ServiceHistory(id="ran", granted_images=[digest]))
    for name, login in logins.items():
        service = Service(id=name)
        service.spec.annotations.name = name
        container = service.spec.task.container
        container.image, container.registry_auth = f"r.test/app@{digest}", login
        made = task(f"t-{name}", "n1")
        made.service_id = name
        made.spec.CopyFrom(service.spec.task)
        made.running_since.seconds = 1
        await swarm.create(service)
        await swarm.create(made)
    for name in (*logins, ""):
        response = await agent.stub.GetImageHolders(GetImageHoldersRequest(reference=digest, service_id=name))
        assert response.access == (response.ACCESS_GRANTED if name in ("ran", "sibling") else response.ACCESS_DENIED), (
            name
        )


def test_layer_claims_form_a_tree_and_nodes_fetch_only_from_earlier_claimants() -> None:
    claims, nodes = LayerClaims(), [f"n{number}" for number in range(100)]
    sources = {node: list(claims.claim("registry", ID, node)) for node in nodes}
    assert all(sorted(sources[node]) == sorted(nodes[:place]) for place, node in enumerate(nodes))
    assert max(Counter(some[0] for some in sources.values() if some).values()) == 2
    assert list(claims.claim("registry", ID, "n3")) == sources["n3"], "a retry keeps its place"
    assert not list(claims.claim("another", ID, "n3"))


def test_a_pulled_tag_resolves_only_if_the_nodes_that_use_it_agree() -> None:
    leader = ImageHolders(Random(1), lambda node_id: "10.0.0.1")
    for node_id, image_id in (("n1", ID), ("n2", "another")):
        leader.put(node_id, HeldImages(port=7946, images=[HeldImage(id=image_id, pulled_tags=[NAME])]))
    assert not leader.find(NAME, "n3").id
    assert leader.find_pulled(NAME, "n3", lambda node_id: node_id == "n1").id == ID
    assert not leader.find_pulled(NAME, "n3", lambda node_id: True).id


def test_a_tag_resolves_to_the_most_recently_tagged_image_even_if_it_is_older() -> None:
    holders = ImageHolders(Random(1), lambda node_id: "192.0.2.1")
    for node_id, created, named in (("n1", 10, 40), ("n2", 20, 30)):
        image = HeldImage(id=node_id, tags=[NAME], created_at={"seconds": created}, named_at={NAME: {"seconds": named}})
        holders.put(node_id, HeldImages(port=7946, images=[image]))
    found = holders.find(NAME, "n3")
    assert (found.id, found.named_at.seconds) == ("n1", 40)


def test_an_image_is_lost_only_when_every_node_has_reported() -> None:
    holders = ImageHolders(Random(1), lambda node_id: "192.0.2.1")
    holders.put("has", HeldImages(port=7946, images=[HeldImage(id=ID)]))
    holders.put("lacks", HeldImages(port=7946))
    holders.put("serves none", HeldImages())
    assert holders.is_lost(ID, ["lacks"])
    assert not any(holders.is_lost(ID, ["lacks", other]) for other in ("has", "serves none", "not heard from"))


async def test_a_tag_does_not_resolve_to_the_image_of_a_removed_node(swarm: DispatcherSwarm) -> None:
    for name, image_id, created in (("n1", ID, 10), ("n2", "newer", 20)):
        agent = await swarm.node(name)
        await agent.join()
        held = HeldImages(port=7946, images=[HeldImage(id=image_id, tags=[NAME], created_at={"seconds": created})])
        await agent.stub.Heartbeat(HeartbeatRequest(session_id=agent.session_id, images=held))
    await swarm.remove("n2", "nodes")
    swarm.identity("n3", MANAGER)
    assert (await ask(swarm.agent("n3"), NAME)).id == ID
