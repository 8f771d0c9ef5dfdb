"""A route takes no password over HTTP while its first certificate is missing."""

import pytest

from flota.manager.dispatcher.networks.reverse_proxies import ReverseProxies
from flota.specs.routing.route_order import resolution_of
from flota.specs.syntax.routes import parse_route
from flota.v1.dispatcher_pb2 import NetworkService
from flota.v1.objects_pb2 import Cluster, Service

USER = "user=joe:$apr1$ljxVEkOR$RrWmzdJXXES7EAJhSM77F."
ACME = {"acme": {"email": "ops@example.com"}}


@pytest.mark.parametrize(
    ("route", "swarm", "steps"),
    [
        (f"a.example.com,{USER}", ACME, ["to_https", "password"]),
        (f"a.lan,{USER}", {"internal_domains": ["lan"]}, ["to_https", "password"]),
        (f"*.example.com,{USER}", {"acme": {"email": "a@b.c", "dns_command": "/dns"}}, ["to_https", "password"]),
        (f"a.example.com,plain,{USER}", ACME, ["password"]),
        ("a.example.com", ACME, []),
        # The swarm orders no certificate for these.
        (f"a.example.com,{USER}", {"internal_domains": ["lan"]}, ["password"]),
        (f"*.example.com,{USER}", ACME, ["password"]),
        (f"*,{USER}", ACME, ["password"]),
    ],
)
def test_a_password_waits_for_the_certificate_that_the_swarm_orders(route, swarm, steps):
    proxies, sent = ReverseProxies(lambda *_: None, lambda *_: None), NetworkService()
    assert proxies.catalog.set_cluster(Cluster(spec=swarm))
    proxies.add_routes(Service(spec={"routes": [parse_route(route)]}), sent)
    assert [step.WhichOneof("kind") for step in resolution_of(sent.routes[0]).steps] == steps
