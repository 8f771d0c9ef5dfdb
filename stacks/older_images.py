"""Names the images that a rollback restores. Pure."""

from collections.abc import Iterator, Mapping

from flota.specs.findings import IMAGE_GOES_BACK, Finding, Severity
from flota.stacks.plan import DeployPlan
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec


def older_images(plan: DeployPlan, services: Mapping[str, Service]) -> Iterator[Finding]:
    """Yield a note for each image that the plan of a rollback changes.

    A webhook or an update may have brought a newer image, which no revision records.
    """
    for step in plan.changes:
        if not isinstance(step.spec, ServiceSpec) or (service := services.get(step.name)) is None:
            continue
        image = step.spec.task.container.image
        current, previous = (spec.task.container.image for spec in (service.spec, service.previous_spec))
        if image == current:
            continue
        text = f"the image goes back from {current} to {image}"
        if previous not in (current, image) and previous.partition("@")[0] == image.partition("@")[0]:
            text += f", not to {previous}, which ran before"
        yield Finding(text, Severity.NOTE, service=step.name, code=IMAGE_GOES_BACK)
