"""Published ports over random histories, checked against the stored services alone."""

import asyncio
import copy

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from flota.manager.allocator.ports import assign_ports
from flota.manager.allocator.state import Allocation
from flota.manager.ipam.addresses import Exhausted, Taken
from flota.manager.store import LocalProposer, Store
from flota.v1.objects_pb2 import Service
from flota.v1.types_pb2 import PortConfig

INGRESS, HOST = PortConfig.PUBLISH_MODE_INGRESS, PortConfig.PUBLISH_MODE_HOST
TCP, UDP = PortConfig.PROTOCOL_TCP, PortConfig.PROTOCOL_UDP
POOL = range(30000, 30004)


def port(number=0, target=80, mode=INGRESS, protocol=TCP):
    return PortConfig(published_port=number, target_port=target, publish_mode=mode, protocol=protocol)


def keys(ports, modes=(INGRESS,)):
    return [
        (port.protocol, port.published_port) for port in ports if port.published_port and port.publish_mode in modes
    ]


def named(ports):
    return keys(ports, (INGRESS, HOST))


choices = ([0, 0, 0, 8080, 30000, 30001], [80, 81], [INGRESS, INGRESS, HOST], [TCP, TCP, UDP])
requests = st.lists(st.builds(port, *map(st.sampled_from, choices)), max_size=4)
requests = requests.filter(lambda ports: len(named(ports)) == len(set(named(ports))))
pool_keys = st.sets(st.tuples(st.sampled_from([TCP, UDP]), st.sampled_from(POOL)))
deterministic = settings(deadline=None, derandomize=True, database=None, max_examples=150)


@deterministic
@given(requests, pool_keys, pool_keys)
def test_a_request_is_granted_exactly_if_it_fits(requested, owned, promised):
    def assign(requested, current):
        return assign_ports(requested, current, dict.fromkeys(owned, "other"), promised.__contains__, POOL)

    free = {(protocol, number) for protocol in (TCP, UDP) for number in POOL} - owned - promised - {*named(requested)}
    needed = [port.protocol for port in requested if port.publish_mode == INGRESS and not port.published_port]
    is_short = any(needed.count(protocol) > sum(key[0] == protocol for key in free) for protocol in needed)
    is_taken = not owned.isdisjoint(keys(requested))
    if is_taken or is_short:
        with pytest.raises(Taken if is_taken else Exhausted):
            assign(requested, [])
        return
    granted = assign(requested, [])
    changed = [new for old, new in zip(requested, granted, strict=True) if old != new]
    assert len(changed) == len(needed) == len(free.intersection(keys(changed)))
    promised = promised | set(keys(changed))
    assert assign(requested, granted) == granted


def test_a_kept_number_goes_before_a_new_one_but_after_an_explicit_one():
    def numbers(requested, current, owners=()):
        granted = assign_ports(requested, current, dict.fromkeys(owners, "other"), lambda key: False)
        return [port.published_port for port in granted]

    assert numbers([port(target=81), port()], [port(30000)]) == [30001, 30000]
    assert numbers([port(), port(30000, 81)], [port(30000)]) == [30001, 30000]
    assert numbers([port()], [port(8080, mode=HOST)]) == [30000]
    assert numbers([port()], [], [(TCP, 30005), (UDP, 30009), (TCP, 40000)]) == [30006]


@deterministic
@given(
    st.lists(
        st.tuples(st.sampled_from(["commit", "commit", "abort", "remove", "elect"]), st.sampled_from("abc"), requests)
    )
)
@example([("commit", "a", [port(8080)]), ("commit", "a", [port(8080, mode=HOST)]), ("commit", "b", [port(8080)])])
@example([("commit", "a", [port(1)]), ("commit", "b", [port(2), port(1)]), ("commit", "c", [port(2)])])
@example([("commit", "a", [port(30000, mode=HOST)]), ("commit", "b", [port()])])
def test_a_port_is_refused_exactly_while_another_stored_service_has_it(history):
    asyncio.run(play(history))


async def play(history):
    store = Store()
    LocalProposer(store)
    allocation = Allocation(store)
    for action, name, requested in history:
        if action == "elect":
            allocation = Allocation(store)
        elif action != "remove":
            await publish(store, allocation, name, requested, commits=action == "commit")
        elif (stored := store.services.get(name)) is not None:
            await store.update(lambda tx, stored=stored: tx.remove(stored))
            allocation.release_service(name)
        published = [key for service in store.services for key in keys(service.endpoint.ports)]
        assert len(published) == len(set(published))


async def publish(store, allocation, name, requested, commits):
    stored = store.services.get(name)
    service = copy.deepcopy(stored) or Service(id=name)
    service.spec.annotations.name = name
    service.spec.endpoint.ClearField("ports")
    service.spec.endpoint.ports.extend(requested)
    others = [port for other in store.services if other.id != name for port in other.endpoint.ports]
    if set(keys(requested)) & set(keys(others)):
        with pytest.raises(Taken, match="already in use by service"):
            allocation.allocate_service(service)
        return
    allocated = allocation.allocate_service(service) or service
    chosen = set(keys(allocated.endpoint.ports)) - {*keys(requested), *keys(service.endpoint.ports)}
    assert chosen.isdisjoint(named(others))
    if commits:
        await store.update(lambda tx: tx.update(allocated) if stored else tx.create(allocated))
    else:
        allocation.reload(name)
