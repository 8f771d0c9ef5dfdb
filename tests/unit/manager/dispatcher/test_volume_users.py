"""Which of a node's volumes are in use by services."""

from types import SimpleNamespace

import pytest

from flota.manager.dispatcher.dispatcher import Dispatcher
from flota.manager.homes.placement.users import services_naming
from flota.rpc.auth.callers import Caller, set_caller
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.dispatcher_pb2 import GetVolumeUsersRequest
from flota.v1.objects_pb2 import Node, Service
from flota.v1.types_pb2 import Mount
from tests.unit.manager.volumes import objects
from tests.unit.manager.volumes.objects import cases, changed, home, move, store_with, volume

NAMES = {"data", "data2", "db-1", "db-12", "db-n1", "db-old", "w1"}


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("data", {"data"}),
        ("{{.Service.Name}}-{{.Task.Slot}}", {"db-1", "db-12", "db-n1"}),
        ("{{.Node.Hostname}}", {"w1"}),
        ("{{.Task.ID}}", set()),
        ("", set()),
    ],
)
def test_a_templated_source_matches_every_volume_name_it_can_expand_to(source: str, expected: set[str]) -> None:
    service, node = Service(id="s1"), Node(id="n1")
    node.description.hostname = "w1"
    service.spec.annotations.name = "db"
    service.spec.task.container.mounts.add(type=Mount.TYPE_VOLUME, source=source)
    assert services_naming(NAMES, [service], node) == {name: ["db"] for name in expected}


# The user has started empty on node b. Node a still has the former volume, which was created at second 100.
STARTED_EMPTY = home("b", lineage__created_at=200, replaced_created_at=[{"seconds": 100}])


@cases(
    replaced=(True,),
    home=(False, home("a")),
    never_replaced=(False, home("b")),
    other_volume_of_that_name=(False, objects.node("a", volume(created_at=150))),
    cache=(False, objects.service("db", "data,on-loss=empty")),
    during_a_move=(False, changed(STARTED_EMPTY, move=move())),
)
async def test_only_a_replaced_volume_may_be_removed_under_a_service(expected, given):
    store = store_with(STARTED_EMPTY, objects.node("a", "data"), *given)
    dispatcher = SimpleNamespace(_store=store, _fresh=store.catch_up)
    set_caller(Caller(Kind.CALLER_WORKER, "a"))
    answer = await Dispatcher.GetVolumeUsers(dispatcher, GetVolumeUsersRequest(names=["data"]), None)
    assert (answer.users["data"].services, answer.users["data"].is_replaced) == (["db"], expected)
