"""The allocator's loop, judged by the store alone: no address is used twice, and nothing waits without a reason."""

import asyncio
import copy
from random import Random
from unittest.mock import Mock

import pytest

from flota.manager.allocator.loop import Allocator
from flota.manager.loops.watch_loop import RETRY_DELAY
from flota.manager.raft.interface import NoQuorum
from flota.manager.store import LocalProposer, Store
from flota.specs.task_states import is_terminal
from flota.v1.objects_pb2 import Network, Node, Service, Task
from flota.v1.types_pb2 import EndpointSpec, TaskState
from tests.present_release import new_cluster
from tests.simulation.virtual_time import VirtualClock, run

NEW, PENDING, FAILED = TaskState.TASK_STATE_NEW, TaskState.TASK_STATE_PENDING, TaskState.TASK_STATE_FAILED
SMALL_SUBNET, CAPACITY = "10.9.0.0/29", 5


class Leader(LocalProposer):
    """A store with a running allocator, whose next `failures` commits fail."""

    def __init__(self):
        self.store = Store()
        super().__init__(self.store)
        self.failures = 0
        self.work = None
        self.elect()

    async def propose(self, data):
        if self.failures:
            self.failures -= 1
            raise NoQuorum("no quorum")
        return await super().propose(data)

    def elect(self):
        if self.work:
            self.work.cancel()
        self.allocator = Allocator(self.store, VirtualClock())
        self.work = asyncio.create_task(self.allocator.run())

    async def change(self, *created, update=(), remove=(), failures=0):
        """Commit one transaction, and wait until the allocator is idle."""

        def apply(tx):
            for action, objects in ((tx.create, created), (tx.update, update), (tx.remove, remove)):
                for changed in objects:
                    action(changed)

        await self.store.update(apply)
        self.failures = failures
        await asyncio.sleep(10)
        self.failures = 0
        assert not self.work.done()


def play(story):
    async def whole():
        leader = Leader()
        await story(leader, leader.store)
        leader.work.cancel()

    run(whole())


def network(id, subnet="", **spec):
    return Network(id=id, spec={"annotations": {"name": id}, "ipam": [{"subnet": subnet}] if subnet else [], **spec})


def service(id, target="app", is_stable=False, **endpoint):
    attachment = {"target": target, "driver_options": {"stable-address": ""} if is_stable else {}}
    spec = {"annotations": {"name": id}, "task": {"networks": [attachment]}, "replicated": {"replicas": 1}}
    return Service(id=id, spec=spec | {"endpoint": endpoint})


def task(id, owner, slot=1, **fields):
    endpoint = {"spec": owner.spec.endpoint}
    return Task(
        id=id, service_id=owner.id, slot=slot, spec=owner.spec.task, endpoint=endpoint, status={"state": NEW}, **fields
    )


def edited(stored, **fields):
    result = copy.deepcopy(stored)
    for name in fields:
        result.ClearField(name)
    result.MergeFrom(type(stored)(**fields))
    return result


async def random_step(leader, random, number):
    store = leader.store
    failures = random.choice([0, 0, 1])
    wanted = service(f"s{number}", is_stable=random.random() < 0.4, mode=random.choice(EndpointSpec.Mode.values()))
    owner = random.choice([None, *sorted(store.services, key=lambda service: service.id)])
    if owner is None:
        await leader.change(wanted, task(f"t{number}", wanted), failures=failures)
        return
    tasks = sorted(store.tasks.by("service", owner.id), key=lambda task: task.id)
    match random.choice(["add task", "end task", "remove task", "update", "remove", "remove", "elect"]):
        case "add task":
            slot = min(set(range(1, 50)) - {task.slot for task in tasks if not is_terminal(task)})
            await leader.change(task(f"t{number}", owner, slot), failures=failures)
        case "end task":
            await leader.change(
                update=[edited(task, status={"state": FAILED}) for task in tasks[:1]], failures=failures
            )
        case "remove task":
            await leader.change(remove=tasks[-1:], failures=failures)
        case "update":
            await leader.change(update=[edited(owner, spec=wanted.spec)], failures=failures)
        case "remove":
            await leader.change(remove=[owner])
            check_addresses(store)
            await leader.change(remove=list(store.tasks.by("service", owner.id)), failures=failures)
        case "elect":
            leader.elect()
            await leader.change(failures=failures)


def check_addresses(store):
    tasks = [task for task in store.tasks if not is_terminal(task)]
    users = {(place.addresses[0], task.service_id, task.slot) for task in tasks for place in task.networks}
    lacking = {(task.service_id, task.slot) for task in tasks if not task.networks}
    for stored in store.services:
        users |= {(place.address, stored.id, "virtual") for place in stored.endpoint.virtual_ips}
        users |= {(place.addresses[0], stored.id, place.slot) for place in stored.slot_addresses}
        if stored.spec.endpoint.mode == EndpointSpec.MODE_VIP and not stored.endpoint.virtual_ips:
            lacking.add((stored.id, "virtual"))
        if stored.spec.task.networks[0].driver_options:
            slots = {1, *(task.slot for task in tasks if task.service_id == stored.id)}
            lacking |= {(stored.id, slot) for slot in slots - {place.slot for place in stored.slot_addresses}}
    assert len({address for address, *_ in users}) == len(users)
    ended = len(list(store.tasks)) - len(tasks)
    # The slot of an ended task may ask for a stable address too.
    assert not lacking or len(users) + len(lacking) + ended > CAPACITY
    assert all(bool(task.status.error) == (task.status.state == NEW) for task in tasks)


@pytest.mark.parametrize("seed", range(40))
def test_addresses_are_unique_and_granted_whenever_they_all_fit(seed):
    async def story(leader, store):
        random = Random(seed)
        await leader.change(network("app", SMALL_SUBNET), failures=seed % 2)
        for number in range(30):
            await random_step(leader, random, number)
            check_addresses(store)

    play(story)


def test_a_network_waits_for_the_removal_of_the_one_that_has_its_subnet():
    async def story(leader, store):
        web = service("web")
        await leader.change(network("old", SMALL_SUBNET))
        await leader.change(network("app", SMALL_SUBNET), web, task("t", web))
        status = store.tasks.get("t").status
        assert (status.message, status.error) == ("waits for its service's endpoint", "")
        assert not leader.allocator.is_at_work_on(web)
        waiting = store.tasks.get("t")
        await leader.change(network("unrelated"))
        assert store.tasks.get("t") == waiting
        await leader.change(remove=[store.networks.get("old")])
        assert store.tasks.get("t").status.state == PENDING
        assert not leader.allocator.is_at_work_on(store.services.get("web"))
        assert leader.allocator.is_at_work_on(service("new"))

    play(story)


@pytest.mark.parametrize("is_removed", [False, True])
def test_a_network_waits_for_a_nodes_bridge_to_leave_the_pool(is_removed):
    async def story(leader, store):
        cluster = new_cluster("c", address_pools=["10.9.0.0/24"], subnet_length=24)
        await leader.change(cluster, Node(id="n", description={"bridge_subnets": ["10.9.0.0/24"]}), network("app"))
        assert not store.networks.get("app").ipam
        node = store.nodes.get("n")
        await (leader.change(remove=[node]) if is_removed else leader.change(update=[edited(node, description={})]))
        assert store.networks.get("app").ipam[0].subnet == "10.9.0.0/24"

    play(story)


def test_a_network_grows_although_the_first_commit_of_its_new_subnet_fails():
    async def story(leader, store):
        web = service("web")
        cluster = new_cluster("c", address_pools=["10.9.0.0/24"], subnet_length=29)
        tasks = (task(f"t{slot}", web, slot) for slot in range(1, CAPACITY))
        await leader.change(cluster, network("app", ipv6_enabled=True), web, *tasks)
        await leader.change(task("last", web, CAPACITY), failures=1)
        assert store.tasks.get("last").networks[0].addresses[0] == "10.9.0.10/29"

    play(story)


def test_a_service_gets_a_port_that_another_gives_up_and_only_its_current_tasks_get_that_endpoint():
    async def story(leader, store):
        old, web = (service(id, ports=[{"target_port": 80, "published_port": 8080}]) for id in ("old", "web"))
        await leader.change(network("app"), network("ingress", ingress=True), old)
        await leader.change(web, task("current", web), task("outdated", service("web"), 2))
        assert "already in use" in store.tasks.get("current").status.error
        await leader.change(update=[edited(store.services.get("old"), spec=service("old").spec)])
        assert [port.published_port for port in store.tasks.get("current").endpoint.ports] == [8080]
        assert not store.tasks.get("outdated").endpoint.ports

    play(story)


def test_a_task_that_is_no_longer_wanted_gets_no_address():
    async def story(leader, store):
        web = service("web")
        await leader.change(network("app"), web, task("t", web, desired_state=TaskState.TASK_STATE_SHUTDOWN))
        assert not store.tasks.get("t").networks

    play(story)


def test_the_address_of_a_task_is_released_only_if_the_task_was_not_stored():
    async def story(leader, _):
        web, allocator = service("web"), leader.allocator
        assert allocator.allocate_new(task("early", web)) is None
        assert not allocator.is_at_work_on(web)
        await leader.change(network("app", SMALL_SUBNET), web)
        stored, dropped, *_ = (allocator.allocate_new(task(f"t{slot}", web, slot)) for slot in range(1, CAPACITY))
        await leader.change(stored)
        allocator.settle(stored)
        assert allocator.allocate_new(task("next", web, CAPACITY)) is None
        allocator.settle(dropped)
        assert allocator.allocate_new(task("next", web, CAPACITY)).networks == dropped.networks

    play(story)


def test_a_stable_address_is_taken_from_a_task_whose_node_was_removed():
    async def story(leader, store):
        web = service("web", is_stable=True)
        await leader.change(network("app"), Node(id="n"), web, task("old", web, node_id="n"))
        await leader.change(task("new", web))
        assert not store.tasks.get("new").networks
        await leader.change(remove=[store.nodes.get("n")])
        assert store.tasks.get("new").networks == store.tasks.get("old").networks

    play(story)


def test_a_task_stops_waiting_when_its_services_refused_change_is_reverted():
    async def story(leader, store):
        ports = [{"target_port": 80, "published_port": 8080}]
        web = service("web")
        await leader.change(network("app"), service("other", ports=ports), web)
        refused = edited(store.services.get("web"), spec=service("web", ports=ports).spec)
        await leader.change(task("t", web), update=[refused])
        assert store.tasks.get("t").status.state == NEW
        await leader.change(update=[edited(store.services.get("web"), spec=web.spec)])
        assert store.tasks.get("t").status.state == PENDING

    play(story)


def test_a_small_stack_is_in_the_first_batch_and_batches_follow_without_a_pause(monkeypatch):
    monkeypatch.setattr("flota.manager.allocator.loop._AT_ONCE", 4)

    async def story(leader, store):
        web = service("web")
        await leader.change(network("app"), web)
        large = (task(f"t{slot}", web, slot, service_annotations={"name": "large"}) for slot in range(1, 13))
        await leader.change(
            *large, task("small", web, 13, service_annotations={"labels": {"com.docker.stack.namespace": "small"}})
        )
        assert store.tasks.get("small").meta.version == store.tasks.get("t1").meta.version
        assert len({task.status.timestamp.ToMilliseconds() for task in store.tasks}) == 1

    play(story)


def test_an_address_that_a_new_task_was_created_with_is_not_its_own():
    async def story(leader, store):
        web = service("web")
        await leader.change(network("app", SMALL_SUBNET), web)
        await leader.change(task("old", web))
        leader.work.cancel()
        await store.update(lambda tx: tx.create(task("copy", web, 2, networks=store.tasks.get("old").networks)))
        leader.elect()
        await leader.change()
        await leader.change(*(task(f"t{slot}", web, slot) for slot in range(3, 7)))
        check_addresses(store)

    play(story)


def test_a_slot_follows_its_fixed_address_and_keeps_one_on_no_other_network():
    def fixed(address):
        web = service("web")
        web.spec.task.networks[0].addresses.append(address)
        web.spec.task.networks.add(target="other")
        return web

    async def story(leader, store):
        await leader.change(network("app", SMALL_SUBNET), network("other"), fixed("10.9.0.5"))
        await leader.change(task("old", fixed("10.9.0.5")))
        web = edited(store.services.get("web"), spec=fixed("10.9.0.4").spec)
        await leader.change(task("new", web), update=[web])
        assert [place.addresses for place in store.services.get("web").slot_addresses] == [["10.9.0.4/29"]]
        assert store.tasks.get("new").networks[0].addresses == ["10.9.0.4/29"]

    play(story)


def test_a_task_without_a_service_waits_for_its_network():
    async def story(leader, store):
        await leader.change(task("t", service("gone")))
        assert store.tasks.get("t").status.message == "waits for network app"
        await leader.change(network("app"))
        assert store.tasks.get("t").status.state == PENDING

    play(story)


def test_objects_that_are_removed_while_they_wait_are_forgotten():
    async def story(leader, store):
        web = service("web")
        await leader.change(network("old", SMALL_SUBNET))
        await leader.change(network("app", SMALL_SUBNET), web, task("t", web))
        await leader.change(remove=[*store.tasks, *store.services, *store.networks])
        await leader.change(network("new", SMALL_SUBNET))
        assert store.networks.get("new").ipam

    play(story)


def test_a_routine_change_retries_no_waiting_object():
    async def story(leader, store):
        web, labelled = service("web"), {"annotations": {"labels": {"tier": "front"}}}
        cluster = new_cluster("c", renumbering={"network_ids": ["app"]})
        await leader.change(cluster, network("app", SMALL_SUBNET), Node(id="n"), web, task("t", web), Task(id="bare"))
        await leader.change(network("waiting", SMALL_SUBNET))
        attempts = leader.allocator._allocate = Mock(wraps=leader.allocator._allocate)
        for table, id, fields, expected in (
            (store.nodes, "n", {"spec": labelled}, []),
            (store.services, "web", {"spec": labelled}, ["web"]),
            (store.tasks, "t", {"status": {"state": TaskState.TASK_STATE_RUNNING}}, []),
            (store.tasks, "bare", {"status": {"state": FAILED}}, []),
            # These changes may free something.
            (store.tasks, "t", {"status": {"state": FAILED}}, ["waiting"]),
            (store.networks, "app", {"spec": labelled}, ["app", "waiting"]),
            (store.clusters, "c", {"spec": labelled}, ["waiting"]),
        ):
            changed = copy.deepcopy(table.get(id))
            changed.MergeFrom(type(changed)(**fields))
            attempts.reset_mock()
            await leader.change(update=[changed])
            assert [call.args[0] for call in attempts.call_args_list] == expected, fields

    play(story)


def test_failed_commits_are_retried_after_a_pause():
    async def story(leader, store):
        await store.update(lambda tx: tx.create(network("app")))
        leader.failures = 2
        await asyncio.sleep(RETRY_DELAY / 2)
        assert leader.failures == 1

    play(story)


def test_a_batch_has_all_networks_and_services_but_only_some_tasks(monkeypatch):
    monkeypatch.setattr("flota.manager.allocator.loop._AT_ONCE", 4)

    async def story(leader, store):
        web = service("web")
        await leader.change()
        services = [web, *(service(f"s{number}") for number in range(8))]
        await leader.change(network("app"), *services, *(task(f"t{slot}", web, slot) for slot in range(1, 9)))
        assert len({stored.meta.version.index for stored in (*store.networks, *store.services)}) == 1
        assert len({stored.meta.version.index for stored in store.tasks}) > 1

    play(story)


def test_a_waiting_task_gets_the_address_that_a_slot_gives_up():
    async def story(leader, store):
        stable, web = service("stable", is_stable=True), service("web")
        await leader.change(network("app", SMALL_SUBNET), stable, web, task("t1", web), task("t2", web, 2))
        await leader.change(task("last", web, 3))
        assert store.tasks.get("last").status.state == NEW
        await leader.change(update=[edited(store.services.get("stable"), spec=service("stable").spec)])
        assert store.tasks.get("last").status.state == PENDING

    play(story)


def test_a_task_can_outlive_its_network():
    async def story(leader, store):
        await leader.change(network("app"), task("t", service("gone")))
        await leader.change(remove=[*store.networks, *store.tasks])

    play(story)


def test_a_service_without_tasks_follows_a_renumbering():
    async def story(leader, store):
        await leader.change(new_cluster("c", address_pools=["10.8.0.0/16"], subnet_length=24))
        await leader.change(network("app", SMALL_SUBNET), service("web"))
        await leader.change(update=[edited(store.cluster, renumbering={"number": 1, "network_ids": ["app"]})])
        assert store.services.get("web").endpoint.virtual_ips[0].address == "10.8.0.2/24"

    play(story)
