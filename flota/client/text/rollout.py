"""Describes a service's canary, autoscaling and followed image, for `service explain` and the dashboard."""

from collections.abc import Iterator

from flota.specs.rollout.canaries import comparison
from flota.specs.rollout.followed_images import command_to_deploy, skipped_digests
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
        if skipped := skipped_digests(service):
            which = "it" if len(skipped) == 1 else "the last"
            yield "skips", f"{', '.join(skipped)}; to deploy {which}: {command_to_deploy(service, skipped[-1])}"
    if gate.percent:
        yield "canary", f"{gate.percent} % of the requests; {comparison(gate)}"
    if gate.verdict:
        yield "last check", gate.verdict
