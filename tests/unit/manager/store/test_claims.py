"""The indices of routes and volume names find all that a scan would find, and leave out unrelated services."""

from itertools import product

from flota.manager.access.route_rights import _shares_host
from flota.manager.store import claims
from flota.v1.objects_pb2 import Service
from flota.v1.types_pb2 import Mount


def volume(source):
    service = Service()
    service.spec.annotations.name = "shop_db"
    mount = service.spec.task.container.mounts.add(type=Mount.TYPE_VOLUME, source=source)
    return claims.volume_name(service.spec, mount), set(claims.volume_keys(service))


def test_every_overlapping_volume_name_is_found():
    beginnings = [
        *("shop_db_data"[:end] for end in range(13)),
        "{{.Service.Name}}",
        *("x" * n for n in (256, 257, 300)),
    ]
    volumes = [volume(text + ending) for text, ending in product(beginnings, ("", "{{.Task.Slot}}"))]
    for (name, _), (other, keys) in product(volumes, volumes):
        if other.text and name.overlaps(other):
            assert keys & set(claims.overlapping_volumes(name)), (name, other)
    assert not volume("shop_web-{{.Task.Slot}}")[1] & set(
        claims.overlapping_volumes(volume("shop_db-{{.Task.Slot}}")[0])
    )


def test_exactly_the_routes_that_share_a_host_are_found():
    hosts = ["", "example", "a.example", "b.example", "x.a.example", "*.example", "*.a.example", "*.test"]
    for host, other in product(hosts, hosts):
        service = Service()
        service.spec.routes.add(host=other)
        keys = set(claims.host_keys(service))
        assert bool(keys & set(claims.overlapping_hosts("", host))) == _shares_host(host, other), (host, other)
        assert not keys & set(claims.overlapping_hosts("shop", host))
