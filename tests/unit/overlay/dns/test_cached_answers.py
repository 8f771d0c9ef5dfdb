"""A node knows which withdrawn tasks its clients may still have in their DNS caches."""

import time
from random import Random

import pytest

from flota.overlay.desired.assignments import Model
from flota.overlay.dns.resolver import Resolver
from flota.specs.networks.network_options import DNS_CACHE_TIMEOUT
from flota.v1.dispatcher_pb2 import NetworkPeer, NetworkService
from tests.unit.overlay.inputs import a_change, a_network
from tests.unit.overlay.questions import question


@pytest.mark.parametrize(("name", "cached"), [("tasks.web", ["t1"]), ("web.1", ["t1"]), ("web", [])])
def test_only_answers_with_a_tasks_address_count_until_they_expire(name, cached, monkeypatch) -> None:
    keys = {"network_id": "n", "service_id": "web", "service_name": "web"}
    peer = {**keys, "task_id": "t1", "slot": 1, "addresses": ["10.0.1.5/24"]}
    model = Model()
    objects = a_network("n"), NetworkService(**keys, virtual_ip="10.0.1.2/24"), NetworkPeer(**peer, ready=True)
    model.apply(map(a_change, objects), True)
    resolver = Resolver(model, Random(1))
    monkeypatch.setattr(time, "monotonic", lambda: 100.0)
    resolver.answer(question(name), ["n"], None)
    assert resolver.cached_tasks() == []
    model.apply([a_change(NetworkPeer(**peer))], False)
    assert resolver.cached_tasks() == cached
    monkeypatch.setattr(time, "monotonic", lambda: 100.0 + DNS_CACHE_TIMEOUT)
    assert resolver.cached_tasks() == []
