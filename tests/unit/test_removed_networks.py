"""A node's tables forget the networks, services and peers that were removed."""

import pytest

from flota.overlay.desired.assignments import Model
from flota.overlay.probing.liveness.readiness import Readiness
from flota.reverse_proxy.model import Model as ProxyModel
from flota.v1.dispatcher_pb2 import AssignmentChange, NetworkPeer, NetworkService
from flota.v1.objects_pb2 import Network
from tests.leftovers import tables_naming

_ADDED = [
    {"network": Network(id="net")},
    {"service": NetworkService(network_id="net", service_id="web", virtual_ip="10.0.0.2/24")},
    {"peer": NetworkPeer(network_id="net", task_id="task", service_id="web", addresses=["10.0.0.3/24"], ready=True)},
]
_REMOVED = [
    {"peer": NetworkPeer(network_id="net", task_id="task")},
    {"service": NetworkService(network_id="net", service_id="web")},
    {"network": Network(id="net")},
]
_IDS = {"net", "web", "task"}


@pytest.mark.parametrize("make", [Model, ProxyModel, lambda: Readiness(lambda changes, complete: None)])
@pytest.mark.parametrize("complete", [False, True])
def test_a_removed_network_leaves_no_entries(make, complete: bool) -> None:
    model = make()
    model.apply([AssignmentChange(**item) for item in _ADDED], False)
    assert tables_naming([model], _IDS)
    removals = [AssignmentChange(action=AssignmentChange.ACTION_REMOVE, **item) for item in _REMOVED]
    # Removing an object that the node does not have must be harmless.
    for _ in range(2):
        model.apply([] if complete else removals, complete)
        assert not tables_naming([model], _IDS)
