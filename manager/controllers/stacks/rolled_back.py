"""Reads from a plan which polled images a rollback takes back, and which rollbacks a commit leaves in place. Pure."""

from collections.abc import Iterator, Mapping

from flota.specs.findings import POLLED_IMAGE_TAKEN_BACK, Finding, Severity
from flota.specs.rollout.followed_images import command_to_deploy, digest_of, is_from_poll
from flota.specs.volumes.claims import claims_of
from flota.stacks.difference import Fields, still_different
from flota.stacks.plan import DeployPlan
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec


def polled_images_taken_back(plan: DeployPlan, services: Mapping[str, Service]) -> Iterator[Finding]:
    """Yield a finding for each image that a poll has brought, and that the plan of a rollback replaces."""
    for step in plan.changes:
        if not isinstance(step.spec, ServiceSpec) or step.name not in services:
            continue
        service = services[step.name]
        digest = digest_of(service.spec)
        if not is_from_poll(service) or digest_of(step.spec) == digest:
            continue
        text = f"the rollback takes back {service.spec.task.container.image}, which came from following the tag"
        severity = Severity.NOTE
        if written := sorted(claims_of(service.spec).written.sources):
            text += f"; the older image may not read what this one has written to {', '.join(written)}"
            severity = Severity.WARNING
        remedy = f"no poll deploys it again, but this does: {command_to_deploy(service, digest)}"
        yield Finding(text, severity, remedy=remedy, service=step.name, code=POLLED_IMAGE_TAKEN_BACK)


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
