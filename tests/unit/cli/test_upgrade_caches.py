"""`flota upgrade` names the services that a VOLUME of their image will tie to their node."""

import pytest

from flota.cli.upgrade.failovers import of_image_volumes
from flota.v1.objects_pb2 import Service, Task


@pytest.mark.parametrize(
    ("spec", "path", "is_named"),
    [
        ({}, "/data", True),
        ({}, "/var/cache/nginx", False),
        ({"replicated": {"replicas": 2}}, "/data", False),
        ({"lost_after": {"duration": {"seconds": 15}}}, "/data", False),
    ],
)
def test_a_single_replica_without_a_mount_is_named_with_the_line_that_keeps_its_failover(spec, path, is_named):
    service = Service(id="s1", spec={"annotations": {"name": "cache"}, **spec})
    task = Task(service_id="s1", status={"container": {"unmounted_volumes": [path]}})
    warnings = list(of_image_volumes([service], [task]))
    assert ["cache (/data)" in one and "volumes: [PATH]" in one for one in warnings] == [True] * is_named
