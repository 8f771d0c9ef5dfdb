"""Routes on nodes below feature level 4, which understand `allowed` but not `resolution`."""

import pytest

from flota.client.compat.routes import fit_to_managers
from flota.client.errors import Refused
from flota.specs.syntax.routes import parse_route
from flota.specs.syntax.traefik import read_labels
from flota.v1.control_pb2 import GetClusterResponse
from flota.v1.objects_pb2 import Cluster
from flota.v1.specs_pb2 import ServiceSpec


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
