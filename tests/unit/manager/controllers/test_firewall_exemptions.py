"""The ports from before an upgrade bypass the nodes' firewalls for as long as their stack publishes them."""

import asyncio
from copy import deepcopy

import pytest

from flota.manager.controllers.firewall_exemptions import GRACE, ExemptionExpiry
from flota.manager.migrations import migrate
from flota.manager.recovery.state import prepare_state
from flota.manager.store import LocalProposer, Store
from flota.specs.access.ownership import STACK
from flota.specs.features import FIREWALL_DECIDES, LEVEL
from flota.v1.objects_pb2 import Cluster, Node, Service, Task
from flota.v1.recovery_pb2 import Recovery
from flota.v1.store_pb2 import StoreSnapshot
from tests.simulation.scenes import on_virtual_time

EARLIER_LEVEL = FIREWALL_DECIDES.level - 1


def service(name, *numbers, stack="", **spec):
    annotations = {"name": name, "labels": {STACK: stack} if stack else {}}
    endpoint = {"ports": [{"published_port": number} for number in numbers]}
    return Service(id=name, spec={"annotations": annotations, "endpoint": endpoint} | spec)


async def create(store, *objects):
    await store.update(lambda tx: [tx.create(one) for one in objects])


async def upgraded(*objects, level=EARLIER_LEVEL, **fields):
    store = Store()
    LocalProposer(store)
    await create(store, Cluster(id="c", feature_level=level, **fields), *objects)
    await migrate(store)
    return store


def exempt(store):
    return [(one.owner, one.first, one.last) for one in store.cluster.firewall_exemptions.ports]


async def test_the_first_new_leader_records_all_published_ports():
    chosen = service("chosen", 0)
    chosen.endpoint.ports.add(published_port=30000)
    on_host = service("host", endpoint={"ports": [{"publish_mode": "PUBLISH_MODE_HOST"}]})
    task = Task(
        id="t", service_id="host", kind="KIND_REPLICA", status={"ports": {"ports": [{"published_port": 50000}]}}
    )
    routed = service("routed", routes=[{"host": "shop.test"}])
    store = await upgraded(service("shop_web", 8080, 8081, stack="shop"), chosen, on_host, task, routed)
    assert exempt(store) == [
        ("", 80, 80), ("", 443, 443), ("chosen", 30000, 30000), ("host", 50000, 50000), ("shop", 8080, 8081)
    ]  # fmt: skip


async def test_a_later_leader_exempts_no_port_that_was_published_since_the_migration():
    store = await upgraded(service("web", 80))
    await create(store, service("db", 5432))
    await migrate(store)
    assert exempt(store) == [("web", 80, 80)]


async def test_a_port_on_loopback_gets_no_exemption():
    addresses = {5432: "127.0.0.1", 6379: "::1", 8080: "192.0.2.1"}
    ports = [{"published_port": number, "host_address": address} for number, address in addresses.items()]
    assert exempt(await upgraded(service("db", endpoint={"ports": ports}))) == [("db", 8080, 8080)]


@pytest.mark.parametrize(
    ("level", "had_new_leader", "is_exempt"),
    [
        # A port that was published under a new leader obeys the firewall.
        (EARLIER_LEVEL, True, False),
        (FIREWALL_DECIDES.level, False, False),
        # One that was published after a downgrade does not.
        (EARLIER_LEVEL, False, True),
    ],
)
async def test_a_stored_list_is_replaced_only_after_a_downgrade(level, had_new_leader, is_exempt):
    node = Node(id="n", description={"has_firewall_exemptions": had_new_leader})
    store = await upgraded(service("db", 5432), node, level=level, firewall_exemptions={})
    assert exempt(store) == [("db", 5432, 5432)] * is_exempt


@pytest.mark.parametrize("fields", [{}, {"firewall_exemptions": {"ports": [{"first": 80, "last": 80}]}}])
async def test_a_recovered_swarm_has_no_exemptions_whichever_release_wrote_its_backup(fields):
    backup = StoreSnapshot(objects=[{"cluster": {"id": "c", "feature_level": EARLIER_LEVEL, **fields}}])
    recovered = StoreSnapshot.FromString(prepare_state(backup.SerializeToString(), Recovery(), 0)).objects[0].cluster
    assert (recovered.HasField("firewall_exemptions"), list(recovered.firewall_exemptions.ports)) == (True, [])
    assert recovered.feature_level == LEVEL


@on_virtual_time
async def test_an_exemption_ends_when_its_stack_has_given_up_the_port():
    store = await upgraded(service("web", 80, 82, 84, 86, stack="shop"))
    running = asyncio.create_task(ExemptionExpiry(store).run())

    async def after(seconds):
        await asyncio.sleep(seconds)
        return [first for _, first, _ in exempt(store)]

    changed = deepcopy(store.services.get("web"))
    del changed.spec.endpoint.ports[1:]
    await store.update(lambda tx: tx.update(changed))
    assert await after(GRACE / 2) == [80, 82, 84, 86]
    await create(store, service("renamed", 82, stack="shop"), service("db", 84, stack="other"))
    assert await after(1) == [80, 82, 86]
    assert await after(GRACE) == [80, 82]
    running.cancel()
