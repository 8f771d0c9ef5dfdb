"""Converts routes to the form that managers of earlier releases understand."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flota.client.errors import Refused
from flota.specs.routing import earlier_releases
from flota.v1 import features
from flota.v1.control_pb2 import GetClusterRequest
from flota.v1.specs_pb2 import ServiceSpec

if TYPE_CHECKING:
    from flota.v1.control_pb2_grpc import ControlAsyncStub


async def fit_to_managers(control: ControlAsyncStub, spec: ServiceSpec) -> None:
    """Simplify routes that an older leader would accept but then serve with HTTP 403. Raises Refused."""
    if not any(map(earlier_releases.needs_level, spec.routes)):
        return
    cluster = (await control.GetCluster(GetClusterRequest())).cluster
    if not features.supports(cluster, features.ROUTERS) and (what := earlier_releases.simplify_routes(spec)):
        raise Refused(f"service {spec.annotations.name}: {features.refusal(cluster, features.ROUTERS, what)}")
