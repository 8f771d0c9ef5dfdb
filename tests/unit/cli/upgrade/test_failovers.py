"""`flota upgrade` names the services that will no longer fail over."""

from flota.cli.upgrade.failovers import of_bind_mounts
from tests.unit.manager.volumes.objects import changed, cluster, service

WRITER = service("db", "/mnt/ceph/db")


def test_only_writers_of_bind_mounts_that_fail_over_today_are_named():
    others = [
        service("site", "/srv,ro", "/var/run/docker.sock"),
        service("web", "/srv", replicas=2),
        service("waits", "/srv", "data"),
        changed(service("proxy", "/logs"), spec__lost_after__duration=15),
    ]
    (warning,) = of_bind_mounts([WRITER, *others], cluster())
    assert "node: db (/mnt/ceph/db). " in warning
    assert "flota swarm update --lost-after 15s" in warning


def test_a_swarm_that_has_taken_the_step_gets_no_warning():
    assert not list(of_bind_mounts([WRITER], cluster(spec__lost_after__duration=15)))
