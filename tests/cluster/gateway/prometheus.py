"""The Prometheus server that tests start."""

from tests.cluster.gateway.course import DEBIAN

PROMETHEUS = DEBIAN.parents[1] / "prometheus/prometheus"
