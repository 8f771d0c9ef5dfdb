"""What nodes before level 4 make of the routes that managers send: they know `allowed`, but no resolution."""

import pytest

from flota.manager.dispatcher.front_doors import FrontDoors
from flota.specs.syntax.routes import parse_route
from flota.v1.dispatcher_pb2 import NetworkService
from flota.v1.front_door import LATCH
from flota.v1.objects_pb2 import Service
from flota.v1.route_order import resolution_of


@pytest.mark.parametrize("option", ["auth=http://login", "rewrite=/public", "redirect=b.test", "protocol=tcp", "plain"])
def test_they_refuse_all_clients_of_a_route_that_they_would_misread(option: str) -> None:
    doors, told = FrontDoors(print, print), NetworkService()
    for name, route in (("login", "@auth"), ("app", f"a.test,allow=10.0.0.0/8,{option}")):
        service = Service(id=name)
        service.spec.annotations.name = name
        service.spec.routes.append(parse_route(route))
        doors.note_service(service)
        doors.add_routes(service, told)
    assert told.routes[0].allowed == ["10.0.0.0/8" if option == "plain" else LATCH]
    assert resolution_of(told.routes[0]).steps[0].allow.values == ["10.0.0.0/8"]
