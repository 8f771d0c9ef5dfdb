"""Keeps a service's routes in sync with its Traefik labels."""

from flota.specs.syntax import traefik
from flota.v1.control_pb2 import ListServicesRequest
from flota.v1.specs_pb2 import ServiceSpec
lazy from flota.v1 import control_pb2_grpc


async def follow_labels(
    control: control_pb2_grpc.ControlAsyncStub, asked: ServiceSpec, stored: ServiceSpec
) -> list[str]:
    """Change the routes of `asked` if its labels differ from those of `stored`. Returns warnings for the user."""
    if traefik.traefik_labels(asked) == traefik.traefik_labels(stored):
        return []
    services = (await control.ListServices(ListServicesRequest())).services
    return traefik.follow_labels(asked, stored, traefik.proxy_among(asked, (one.spec for one in services)))


def unread_labels(spec: ServiceSpec) -> list[str]:
    """Return a warning if a new service's --route flags override routers in its Traefik labels."""
    names = ", ".join(sorted({route.router.name for route in traefik.routes_of_labels(spec).routes}))
    return [f"--route takes the place of the labels for Traefik: router {names} has no effect"] if names else []
