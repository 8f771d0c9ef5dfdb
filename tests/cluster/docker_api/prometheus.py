"""The Prometheus server that tests start."""

from tests.cluster.docker_api.transcripts import DEBIAN

PROMETHEUS = DEBIAN.parents[1] / "prometheus/prometheus"
