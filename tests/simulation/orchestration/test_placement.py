"""Where tasks run after failures, updates, scaling and maintenance (docs/reference/placement.md)."""

import asyncio
import copy
from collections import Counter
from contextlib import suppress
from functools import partial
from inspect import signature
from random import Random

import pytest

from flota.manager.clocks.clock import timestamp
from flota.manager.control.explain import Explaining
from flota.manager.orchestrator.loop import Orchestrator
from flota.manager.problems.model import View
from flota.manager.problems.rules import placement
from flota.v1.control_pb2 import ExplainServiceRequest, RebalanceServicesRequest
from flota.v1.objects_pb2 import NodeStatus
from flota.v1.types_pb2 import Mount, NodeAvailability, PlacementStrategy, PortConfig
from tests.simulation.orchestration.reboots import Fleet
from tests.simulation.orchestration.seeds import seeds
from tests.simulation.orchestration.web import web
from tests.simulation.virtual_time import run

GIB = 1 << 30
# Virtual seconds after which every change in these tests has ended.
LONG = 1000


def in_swarm(workers=2, cpus=64):
    """Run a test with the nodes w1, w2, … on virtual time."""

    def decorate(test):
        def wrapper(**arguments):
            async def story():
                async with Fleet(arguments.get("seed", 1)).swarm(0, workers, cpus) as world:
                    await test(world, **arguments)

            run(story())

        wrapper.__signature__ = signature(partial(test, None))
        return wrapper

    return decorate


def service(name, replicas=1, *constraints, cpus=0, volume="", zoned=False, start_first=False):
    spec = web(replicas, name, start_first)
    spec.task.placement.constraints.extend(constraints)
    spec.task.resources.reservations.nano_cpus = cpus * 10**9
    if volume:
        spec.task.container.mounts.add(type=Mount.TYPE_VOLUME, source=volume, target="/data")
    if zoned:
        spec.task.placement.preferences.add().spread.descriptor = "node.labels.zone"
    return spec


async def update(world, service_id, change=lambda spec: spec.task.container.env.append("A=1")):
    await world.update(service_id, change)
    await asyncio.sleep(LONG)


def force(spec):
    spec.task.force_update += 1


def scale(replicas):
    return lambda spec: setattr(spec.replicated, "replicas", replicas)


def constrain(expression):
    return lambda spec: spec.task.placement.constraints.append(expression)


async def set_zones(world, zones):
    for node_id, zone in zip(world.ids.values(), zones, strict=True):
        await world.change_node(node_id, lambda node, zone=zone: node.spec.annotations.labels.update(zone=zone))


async def rebalance(world, *names):
    control = Explaining(world.store, world.clock, world.rng, world.members)
    response = await control.RebalanceServices(RebalanceServicesRequest(service_ids=names), None)
    await world.until(lambda: not any(service.HasField("rebalance_asked") for service in world.store.services), 3600)
    return response


async def problems(world):
    view = View(world.store, world.clock.now())
    listed = [problem async for problem in placement.concentrated.check(view)]
    listed += [problem for service in world.store.services for problem in placement.affinities.check(view, service)]
    return {problem.text: problem.fix for problem in listed}


# Failures and updates.


@in_swarm()
async def test_the_only_restart_attempt_is_made_on_another_node_also_after_scaling(world):
    await set_zones(world, "ab")
    world.crashing = lambda task: 3 if task.node_id == world.ids["w1"] else None
    spec = service("web", 2, zoned=True)
    spec.task.restart.max_attempts = 1
    web_id = await world.deploy(spec)
    await update(world, web_id, scale(2))
    assert world.places(web_id) == {"w2": 2}
    assert len(world.tasks(web_id)) == 3


@pytest.mark.parametrize("kind", ["default", "start-first", "host port", "full node"])
@in_swarm(cpus=2)
async def test_an_updated_task_stays_on_its_node_unless_it_is_forced(world, kind):
    await world.deploy(service("other", cpus=1), on="w1")
    spec = service("app", cpus=int(kind == "full node"), start_first=kind == "start-first")
    if kind == "host port":
        spec.endpoint.ports.add(target_port=80, published_port=80, publish_mode=PortConfig.PUBLISH_MODE_HOST)
    app = await world.deploy(spec, on="w1")
    await update(world, app)
    assert world.places(app) == {"w1": 1}
    assert world.up(app)[0].spec.container.env == ["A=1"]
    await update(world, app, force)
    assert world.places(app) == {"w2": 1}


@pytest.mark.parametrize(("used", "expected"), [(GIB // 2, {"w1": 1, "node2": 1}), (2 * GIB, {"w1": 2})])
@in_swarm(1)
async def test_an_update_improves_the_spread_if_the_other_node_can_hold_the_task(world, used, expected):
    app = await world.deploy(service("app", 2))
    await world.add_node(memory=GIB)
    await asyncio.sleep(5)
    world.store.memory_usage.report(world.ids["w1"], 0, 0, [(app, used)], world.clock.now())
    assert bool(await problems(world)) == (len(expected) == 2)
    await update(world, app)
    assert world.places(app) == expected


@in_swarm(3)
async def test_explain_scores_only_the_nodes_that_may_take_a_replica(world):
    await world.change_node(world.ids["w3"], lambda node: setattr(node.spec, "reserved_for", "db"))
    for name in "abc":
        await world.deploy(service(name), on="w1")
    await world.deploy(service("db"), on="w2")
    control = Explaining(world.store, world.clock, world.rng, world.members)
    response = await control.ExplainService(ExplainServiceRequest(service_id="a"), None)
    assert [(node.score.rank, node.score.singles) for node in response.nodes] == [(2, []), (1, [1]), (0, [])]


# Scarce capacity.


@pytest.mark.parametrize("never", [False, True])
@in_swarm(cpus=2)
async def test_capacity_is_kept_for_a_service_that_waits_for_its_lost_after(world, never):
    spec = service("api", cpus=1)
    if never:
        spec.lost_after.never = True
    api = await world.deploy(spec, on="w1")
    web_id = await world.deploy(service("web", 2, cpus=1))
    now = timestamp(world.clock.now())
    await world.change_node(
        world.ids["w1"], lambda node: node.status.MergeFrom(NodeStatus(silent_since=now, since=now))
    )
    await world.kill(world.ids["w1"])
    await asyncio.sleep(10)
    assert any("capacity is kept for api" in task.status.error for task in world.tasks(web_id)) != never
    await asyncio.sleep(LONG)
    assert (world.places(api)["w2"], world.places(web_id)["w2"]) == ((0, 2) if never else (1, 1))


@pytest.mark.parametrize(("cpus", "expected"), [(1, [1, 0, 0]), (2, [1, 1, 0]), (3, [1, 1, 1])])
@in_swarm(1, cpus=2)
async def test_new_capacity_goes_to_global_tasks_then_first_replicas_then_spare_ones(world, cpus, expected):
    spec = service("agent", cpus=1)
    getattr(spec, "global").SetInParent()
    agent = await world.deploy(spec)
    web_id = await world.create(service("web", 5, cpus=1))
    await asyncio.sleep(10)
    api = await world.create(service("api", 2, cpus=1))
    await asyncio.sleep(10)
    await world.add_node(cpus=cpus)
    await asyncio.sleep(LONG)
    assert [world.places(id)["node2"] for id in (agent, api, web_id)] == expected
    assert world.places(web_id)["w1"] == 1


@pytest.mark.parametrize("state", ["stopped", "given up"])
@in_swarm(1, cpus=1)
async def test_no_capacity_is_kept_for_a_global_task_that_will_not_come(world, state):
    spec = service("agent", cpus=1)
    getattr(spec, "global").SetInParent()
    spec.stopped = state == "stopped"
    spec.task.restart.condition = spec.task.restart.CONDITION_NONE
    world.crashing = lambda task: None if task.slot else 1
    await world.create(spec)
    await asyncio.sleep(60)
    assert world.places(await world.deploy(service("web", cpus=1))) == {"w1": 1}


# Scaling down.


@in_swarm(4)
async def test_a_scale_down_keeps_the_zones_even(world):
    await set_zones(world, "aaab")
    app = await world.deploy(service("app", 6, zoned=True))
    await update(world, app, scale(4))
    assert world.places(app)["w4"] == 2
    await update(world, app, scale(2))
    assert world.places(app)["w4"] == 1


@in_swarm(3)
async def test_a_scale_down_keeps_the_lowest_slots_whatever_the_load(world):
    app = await world.deploy(service("app"), on="w1")
    await world.deploy(service("other", 3), on="w1")
    for replicas in (3, 2, 1):
        await update(world, app, scale(replicas))
        assert sorted(task.slot for task in world.up(app)) == [1, 2, 3][:replicas]


@in_swarm()
async def test_a_scale_down_of_a_binpacked_service_also_takes_from_the_node_with_the_most_tasks(world):
    spec = service("app", 2, cpus=30)
    spec.task.placement.strategy = PlacementStrategy.PLACEMENT_STRATEGY_BINPACK
    app = await world.deploy(spec)
    await update(world, app, scale(3))
    await update(world, app, scale(2))
    assert world.places(app) == {"w1": 1, "w2": 1}


@pytest.mark.parametrize("tie", ["data", "follower"])
@in_swarm()
async def test_a_scale_down_keeps_the_task_that_something_depends_on(world, tie):
    db = await world.deploy(service("db", volume="data" if tie == "data" else ""), on="w1")
    await world.change_node(world.ids["w1"], lambda node: node.description.volumes.add(name="data"))
    await update(world, db, scale(2))
    assert world.places(db) == {"w1": 1, "w2": 1}
    if tie == "follower":
        await world.deploy(service("side", 1, "service.db==same-node"), on="w2")
    await update(world, db, scale(1))
    assert world.places(db) == {"w1" if tie == "data" else "w2": 1}


# Affinities.


@in_swarm()
async def test_an_affinity_holds_through_forced_updates_and_a_rebalance(world):
    db = await world.deploy(service("db", start_first=True), on="w1")
    side = await world.deploy(service("side", 2, "service.db==same-node"))
    for service_id in (db, side):
        await update(world, service_id, force)
    assert not (await rebalance(world)).moves
    assert {task.node_id for task in world.store.tasks} == {world.ids["w1"]}


@pytest.mark.parametrize(
    ("constraint", "on", "expected"),
    [
        ("db==other-node", "w1", {"w2": 2}),
        ("db==same-node", "", {"w1": 2}),
        ("app==other-node", "w1", {"w1": 1, "w2": 1}),
    ],
)
@in_swarm()
async def test_an_added_affinity_moves_the_tasks_that_break_it(world, constraint, on, expected):
    db = await world.deploy(service("db"), on="w1")
    app = await world.deploy(service("app", 2), on=on)
    await update(world, app, constrain(f"service.{constraint}"))
    assert (world.places(app), len(world.tasks(db))) == (expected, 1)
    assert not await problems(world)


@in_swarm()
async def test_an_affinity_is_repaired_when_it_reaches_the_task_after_the_rebalancers_check(world, monkeypatch):
    await world.deploy(service("db"), on="w1")
    app = await world.deploy(service("app"), on="w1")
    await asyncio.sleep(60)
    commit = Orchestrator._commit

    async def commit_late(*arguments):
        await asyncio.sleep(2)
        return await commit(*arguments)

    monkeypatch.setattr(Orchestrator, "_commit", commit_late)
    await world.update(app, constrain("service.db==other-node"))
    await world.until(lambda: world.places(app) == {"w2": 1}, within=60)


@in_swarm(1)
async def test_an_affinity_that_cannot_be_kept_is_listed_and_stops_nothing(world):
    await world.deploy(service("db"))
    app = await world.deploy(service("app"))
    await update(world, app, constrain("service.db==other-node"))
    assert list(await problems(world)) == ["service app must run apart from db, but its task on w1 does not"]
    assert world.places(app) == {"w1": 1}
    await world.add_node()
    await world.until(lambda: world.places(app) == {"node2": 1})


@in_swarm(3)
async def test_an_affinity_of_a_failed_update_moves_no_task_of_the_old_version(world):
    await world.deploy(service("db"), on="w1")
    app = await world.deploy(service("app"), on="w2")
    before = world.up(app)

    def impossible(spec):
        spec.task.placement.constraints.extend(["service.db==same-node", "node.hostname==w3"])
        spec.update.deadline.seconds = 10

    await update(world, app, impossible)
    assert world.up(app) == before
    assert not await problems(world)


@in_swarm(3)
async def test_an_added_affinity_to_itself_gathers_a_service(world):
    app = await world.deploy(service("app", 6))
    await update(world, app, constrain("service.app==same-node"))
    assert (len(world.places(app)), len(world.tasks(app))) == (1, 10)


@in_swarm(3)
async def test_services_that_follow_each_other_in_a_circle_come_to_rest(world):
    ids = [await world.deploy(service(f"s{number}"), on=f"w{number + 1}") for number in range(3)]
    for number, service_id in enumerate(ids):
        await world.update(service_id, constrain(f"service.s{(number + 1) % 3}==same-node"))
    await asyncio.sleep(LONG)
    assert len(world.store.tasks) <= 6


@pytest.mark.parametrize("cause", ["reboot", "larger reservation"])
@in_swarm(cpus=4)
async def test_a_service_ends_up_beside_a_follower_that_its_volume_ties(world, cause):
    db = await world.deploy(service("db", cpus=2), on="w1")
    side = await world.deploy(service("side", 1, "service.db==same-node", volume="data"))
    await world.change_node(world.ids["w1"], lambda node: node.description.volumes.add(name="data"))
    if cause == "reboot":
        await world.request("w1")
        await world.until_idle()
    else:
        await update(world, db, lambda spec: setattr(spec.task.resources.reservations, "nano_cpus", 3 * 10**9))
        assert len(world.tasks(db)) == 2
    assert world.places(db) == world.places(side) == {"w1": 1}


@in_swarm()
async def test_a_task_of_an_earlier_release_that_breaks_an_affinity_is_only_listed(world):
    db = await world.deploy(service("db"), on="w1")
    side = await world.deploy(service("side", 1, "service.db==same-node"))
    [task] = map(copy.deepcopy, world.up(side))
    task.keeps_affinities = False
    await world.store.update(lambda tx: tx.update(task))
    await update(world, db, constrain("node.hostname==w2"))
    assert world.places(side) == {"w1": 1}
    assert await problems(world)
    await world.remove(db)
    assert await problems(world)


# Rebalancing and reboots.


@in_swarm()
async def test_a_rebalance_leaves_a_single_replica_alone_that_would_stop_first(world):
    for name in "abc":
        await world.deploy(service(name), on="w1")
    response = await rebalance(world, "a")
    assert not response.moves
    assert response.advice == ["a stays: its only replica moves only with --update-order start-first"]


@in_swarm()
async def test_replicas_on_one_node_are_listed_until_a_rebalance(world):
    await world.deploy(service("pinned", 2, "node.hostname==w1"))
    await world.deploy(service("web", 2), on="w1")
    text = "service web has 2 of its 2 replicas on w1, whose loss would stop it"
    assert await problems(world) == {text: "flota service rebalance web"}
    await rebalance(world, "web")
    assert not await problems(world)


@in_swarm()
async def test_a_majority_of_volumes_on_one_node_is_listed_with_the_move_that_separates_them(world):
    member = await world.deploy(service("member", 3, volume="data-{{.Task.Slot}}"))
    assert not await problems(world)
    await world.add_node()
    [(crowded, _)] = world.places(member).most_common(1)
    slot = max(task.slot for task in world.up(member) if task.node_id == world.ids[crowded])
    command = f"flota volume move data-{slot} node3"
    text = f"service member has 2 of its 3 replicas on {crowded}, whose loss would leave no majority of its volumes"
    assert await problems(world) == {text: command}
    response = await rebalance(world)
    assert not response.moves
    assert [line.partition(": ")[2] for line in response.advice] == [command]


@pytest.mark.parametrize("fails_over", [False, True])
@in_swarm(3)
async def test_a_rolling_reboot_ends_with_each_service_spread_as_before(world, fails_over):
    await set_zones(world, "aab")
    ids = [await world.deploy(service("web", 6)), await world.deploy(service("api", 4, zoned=True))]
    before = list(map(world.places, ids))
    await world.request("w1", "w2", "w3")
    if fails_over:
        await world.until(lambda: world.node("w3").reboot.restores_spread, 7200)
        world.stop_leader()
        world.start_leader()
    await world.until_idle()
    assert list(map(world.places, ids)) == before
    assert [(world.phase(name), world.node(name).reboot.message) for name in world.ids] == [("done", "")] * 3


@pytest.mark.parametrize(("zones", "returned_at_once"), [("aa", 0), ("ab", 2)])
@in_swarm()
async def test_a_rolling_reboot_leaves_no_node_empty(world, zones, returned_at_once):
    await set_zones(world, zones)
    ids = [await world.deploy(service(name, zoned=True, start_first=True)) for name in "abcd"]
    await world.request("w1", "w2")
    await world.until(lambda: world.phase("w1") == "done", 7200)
    assert sum(world.places(id)["w1"] for id in ids) == returned_at_once
    await world.until_idle()
    assert sum(map(world.places, ids), Counter()) == {"w1": 2, "w2": 2}


@pytest.mark.parametrize("constraints", [[], ["node.hostname!=w3"]], ids=["drained", "excluded"])
@in_swarm(3)
async def test_a_rebooted_node_is_refilled_if_the_queued_nodes_cannot_run_its_services(world, constraints):
    if not constraints:
        await world.set_availability(world.ids["w3"], NodeAvailability.NODE_AVAILABILITY_DRAIN)
    ids = [await world.deploy(service(name, 1, *constraints, start_first=True)) for name in "abcd"]
    await world.request("w1", "w2", "w3")
    await world.until_idle()
    assert sum(map(world.places, ids), Counter()) == {"w1": 2, "w2": 2}


@in_swarm(3)
async def test_single_replicas_do_not_gather_on_a_rebooted_node(world):
    for name, replicas in (("w1", 5), ("w2", 8), ("w3", 8)):
        await world.deploy(service(f"on-{name}", replicas, f"node.hostname=={name}"))
    ids = [await world.deploy(service(name, start_first=True), on="w1") for name in "ab"]
    await world.request("w1")
    await world.until_idle()
    assert sum(world.places(id)["w1"] for id in ids) == 1


@in_swarm()
async def test_a_single_replica_that_stops_first_is_not_stopped_again_after_a_reboot(world):
    ids = [await world.deploy(service(name), on="w1") for name in "abc"]
    await world.request("w1")
    await world.until_idle()
    assert sum(map(world.places, ids), Counter()) == {"w2": 3}


@pytest.mark.parametrize("seed", seeds(3))
@in_swarm(0)
async def test_a_rebalance_of_a_random_cluster_ends_and_a_second_moves_nothing(world, seed):
    rng = Random(seed)

    def unevenness(service):
        nodes = [world.store.nodes.get(task.node_id) for task in world.up(service.id)]
        zones = [node.spec.annotations.labels["zone"] for node in nodes if service.spec.task.placement.preferences]
        return [sum(count**2 for count in Counter(keys).values()) for keys in (zones, [node.id for node in nodes])]

    async def add_nodes(count):
        for _ in range(count):
            await world.add_node({"zone": rng.choice("ab")}, rng.choice([32, 64]), rng.choice([4, 8, 32]) * GIB)

    await add_nodes(1)
    for number in range(rng.randint(2, 5)):
        spec = service(
            f"s{number}",
            rng.randint(1, 4),
            cpus=rng.randint(0, 1),
            zoned=rng.random() < 0.5,
            start_first=rng.random() < 0.5,
        )
        spec.update.parallelism = rng.randint(0, 2)
        spec.task.placement.constraints.append(f"node.hostname!=node{rng.randint(2, 8)}")
        service_id = await world.deploy(spec)
        world.store.memory_usage.report("", 0, 0, [(service_id, rng.randrange(GIB))], world.clock.now())
        await add_nodes(rng.randint(0, 1))
    await add_nodes(2)
    before = {service.id: unevenness(service) for service in world.store.services}
    replicas = len(world.store.tasks)
    running = asyncio.ensure_future(rebalance(world))
    with world.store.watch("task") as changes:
        while not running.done():
            with suppress(TimeoutError):
                await asyncio.wait_for(changes.next(), 60)
            assert all(map(world.up, before))
    await running
    assert len(world.store.tasks) <= 3 * replicas
    assert all(unevenness(service) <= before[service.id] for service in world.store.services)
    assert not (await rebalance(world)).moves
    assert not await problems(world)
