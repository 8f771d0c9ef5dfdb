"""Describes a service's canary and autoscaling, for `service explain` and the dashboard."""

from collections.abc import Iterator

from flota.specs.rollout.canaries import comparison
from flota.specs.services.replicas import replicas_of, within_bounds
from flota.v1.objects_pb2 import Service


def release_facts(service: Service) -> Iterator[tuple[str, str]]:
    """Yield (topic, description) pairs."""
    spec, gate = service.spec, service.gate
    if spec.autoscale.max_replicas:
        reason = f": {service.scale.reason}" if service.scale.reason else ""
        bounds = f"{within_bounds(spec, 0)} to {spec.autoscale.max_replicas}"
        yield "autoscaling", f"{replicas_of(service)} replicas of {bounds}{reason}"
    if spec.HasField("follow_image"):
        yield (
            "follows",
            ": ".join(filter(None, [spec.task.container.image.partition("@")[0], service.followed_image.error])),
        )
    if gate.percent:
        yield "canary", f"{gate.percent} % of the requests; {comparison(gate)}"
    if gate.verdict:
        yield "last check", gate.verdict
