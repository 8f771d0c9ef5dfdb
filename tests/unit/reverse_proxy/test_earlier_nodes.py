"""Routes on nodes below feature level 4, which understand `allowed` but not `resolution`."""

import pytest

from flota.client.compat.routes import fit_to_managers
from flota.client.errors import Refused
from flota.manager.dispatcher.networks.reverse_proxies import ReverseProxies
from flota.specs.routing.earlier_releases import outdated_nodes
from flota.specs.syntax.routes import parse_route
from flota.specs.syntax.traefik import read_labels
from flota.v1.control_pb2 import GetClusterResponse
from flota.v1.dispatcher_pb2 import NetworkService
from flota.v1.objects_pb2 import Cluster, Node, Service
from flota.v1.reverse_proxy import LATCH
from flota.v1.route_order import resolution_of
from flota.v1.specs_pb2 import ServiceSpec


@pytest.mark.parametrize("option", ["auth=http://login", "rewrite=/public", "redirect=b.test", "protocol=tcp", "plain"])
def test_older_nodes_refuse_all_clients_of_a_route_that_they_would_misread(option: str) -> None:
    doors, told = ReverseProxies(print, print), NetworkService()
    for name, route in (("login", "@auth"), ("app", f"a.test,allow=10.0.0.0/8,{option}")):
        service = Service(id=name)
        service.spec.annotations.name = name
        service.spec.routes.append(parse_route(route))
        doors.note_service(service)
        doors.add_routes(service, told)
    assert told.routes[0].allowed == ["10.0.0.0/8" if option == "plain" else LATCH]
    assert resolution_of(told.routes[0]).steps[0].allow.values == ["10.0.0.0/8"]
    node = Node()
    node.description.hostname, node.description.engine.version = "w1", "0.1.0"
    warnings = [] if option == "plain" else ["route a.test answers 403 on w1: upgrade flota there"]
    assert list(outdated_nodes([node], service.spec)) == warnings


class EarlierLeader:
    """A leader at feature level 3. It would store any route, so clients must check its level."""

    async def GetCluster(self, request: object) -> GetClusterResponse:
        return GetClusterResponse(cluster=Cluster(feature_level=3))


async def test_clients_send_an_older_leader_only_routes_that_it_supports() -> None:
    labels = {"traefik.http.routers.r.rule": "Host(`a.test`)"}
    spec = ServiceSpec(routes=read_labels(labels).routes)
    await fit_to_managers(EarlierLeader(), spec)
    assert list(spec.routes) == [parse_route("a.test,plain")]
    guarded = read_labels(labels | {"traefik.http.routers.r.middlewares": "sso@file"}).routes
    for routes in (guarded, [parse_route("a.test,rewrite=/public")]):
        with pytest.raises(Refused, match=r"needs flota 0.2.0 on all managers"):
            await fit_to_managers(EarlierLeader(), ServiceSpec(routes=routes))
