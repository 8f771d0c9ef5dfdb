"""Warns where a service gets another image than Docker runs, now or in its next deploy. Pure."""

from collections.abc import Iterator, Mapping
from typing import Any

from flota.admin.take_over.facts import DockerImage, Facts, containers_of, key_of
from flota.specs.images.image_ownership import image_key
from flota.specs.images.image_references import ImageReference
from flota.specs.messages.command_lines import shell_words
from flota.v1.specs_pb2 import ServiceSpec


def image_warnings(facts: Facts) -> Iterator[str]:
    for spec in facts.stack.services:
        image = facts.images.get(spec.annotations.name)
        for text in (*_of_other_images(spec, image, facts), *_of_tag(spec, image)):
            yield f"service {key_of(spec, facts.stack)}: {text}"


def version_difference(reference: str, docker_name: str, docker_id: str, image: Mapping[str, Any]) -> str:
    """Return how a deployed service's image differs from one of Docker, which `image` describes, or ""."""
    name, _, digest = reference.partition("@")
    known = {docker_id, *(pinned.partition("@")[2] for pinned in image.get("RepoDigests") or ())}
    if not docker_id or digest in known:
        return ""
    if image_key(docker_name.partition("@")[0]) != image_key(name):
        return f"the image is {docker_name} in Docker, but {name} in flota"
    if not digest:
        return ""
    # With containerd's image store, which alone gives a descriptor, Docker's id is not the one that flota computes.
    verb = "has" if image and not image.get("Descriptor") else "may have"
    return f"Docker {verb} another version of {name} than flota runs"


def _of_other_images(spec: ServiceSpec, image: DockerImage | None, facts: Facts) -> Iterator[str]:
    name = spec.task.container.image
    for container in containers_of(spec, facts):
        if not container.image_id or (image is not None and image.id == container.image_id):
            continue
        # Compose and flota may name a build differently, but the take-over loads it from Docker under either name.
        is_loaded_build = image is not None and facts.stack.build_of(spec) is not None
        if image_key(container.image_name) != image_key(name) and not is_loaded_build:
            yield f"the image is {container.image_name} in Docker, but {name} in flota"
        else:
            yield f"container {container.name} runs another version of {name} than flota will"


def _of_tag(spec: ServiceSpec, image: DockerImage | None) -> Iterator[str]:
    if image is None or not (image.has_tag_moved or image.why_tag_unchecked):
        return
    name = ImageReference.parse(spec.task.container.image).tagged().familiar
    if image.why_tag_unchecked:
        finding = f"flota cannot check whether the tag {name} has moved in its registry ({image.why_tag_unchecked})"
    else:
        finding = f"the tag {name} has moved in its registry"
    # A node prefers an image that it has loaded to the registry's, but other nodes may not.
    effect = "upgrades" if image.has_tag_moved and image.registry_digest else "may upgrade"
    line = (
        f"image: {name}@{image.pin}"
        if image.pin
        else f"the image of flota service inspect {shell_words(spec.annotations.name)}"
    )
    yield (
        f"{finding}. The take-over keeps Docker's version, but the next deploy {effect} it, "
        f"unless the files pin it with {line}"
    )
