"""Reads from a plan which images a rollback takes back, and which rollbacks a commit leaves in place. Pure."""

from collections.abc import Iterator, Mapping

from flota.specs.findings import IMAGE_GOES_BACK, POLLED_IMAGE_TAKEN_BACK, Finding, Severity
from flota.specs.rollout.followed_images import command_to_deploy, digest_of, is_from_poll
from flota.specs.volumes.writers import written_storage
from flota.stacks.difference import Fields, still_different
from flota.stacks.plan import DeployPlan
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec


def images_taken_back(plan: DeployPlan, services: Mapping[str, Service]) -> Iterator[Finding]:
    """Yield the findings for each image that the plan of a rollback replaces."""
    for step in plan.changes:
        if not isinstance(step.spec, ServiceSpec) or step.name not in services:
            continue
        service = services[step.name]
        if step.spec.task.container.image != service.spec.task.container.image:
            yield _of_older_image(service, step.spec.task.container.image)
        if is_from_poll(service) and digest_of(step.spec) != digest_of(service.spec):
            yield _of_polled_image(service)


def _of_older_image(service: Service, image: str) -> Finding:
    """Name the image of a revision. A webhook or an update may have brought a newer one, which no revision records."""
    current, previous = (spec.task.container.image for spec in (service.spec, service.previous_spec))
    text = f"the image goes back from {current} to {image}"
    if previous not in (current, image) and previous.partition("@")[0] == image.partition("@")[0]:
        text += f", not to {previous}, which ran before"
    return Finding(text, Severity.NOTE, service=service.spec.annotations.name, code=IMAGE_GOES_BACK)


def _of_polled_image(service: Service) -> Finding:
    text = f"the rollback takes back {service.spec.task.container.image}, which came from following the tag"
    severity = Severity.NOTE
    if written := sorted(written_storage(service.spec)):
        text += f"; the older image may not read what this one has written to {', '.join(written)}"
        severity = Severity.WARNING
    remedy = f"no poll deploys it again, but this does: {command_to_deploy(service, digest_of(service.spec))}"
    return Finding(text, severity, remedy=remedy, service=service.spec.annotations.name, code=POLLED_IMAGE_TAKEN_BACK)


def left_by_commit(
    plan: DeployPlan, live: Mapping[str, ServiceSpec], rolled_back: Fields, *, prunes: bool
) -> list[str]:
    """Return the services that a user has rolled back, and that still differ from a commit after its plan has run."""
    declared = {step.name: step.declared for step in plan.steps if step.declared is not None}
    result = dict(live)
    for step in plan.steps:
        if isinstance(step.spec, ServiceSpec):
            result[step.name] = step.spec
        elif (step.kind, step.action) == ("service", "remove"):
            result.pop(step.name, None)
    # Without pruning, a service that the commit lacks would keep running anyway.
    return [name for name in still_different(declared, result, rolled_back) if prunes or name in declared]
