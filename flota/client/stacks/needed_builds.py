"""Decides which services a deploy without --build builds: those for which no image exists.

A build never takes the place of an image that may have been pushed. Only a name with a slash can be such an image, so
its registry must say that it has none, and its service must be new.
"""

from collections.abc import Sequence
from dataclasses import replace

from flota.client.errors import NodeOnly, NotResolved
from flota.client.images.image_pins import absence_of, keep_image
from flota.client.session import Session
from flota.client.stacks.inventory import services_of, withheld_keys
from flota.specs.images.image_ownership import image_key
from flota.specs.images.image_references import ImageReference
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import Wording, flag, offer
from flota.stacks.late_keys import has_pull_policy
from flota.stacks.model import Stack
from flota.stacks.translation.names import IMAGE, scoped
from flota.v1.specs_pb2 import ServiceSpec


async def needed_builds(
    session: Session, stack: Stack, *, asks_registries: bool = True, preview: bool = False
) -> list[str]:
    """Return those of `stack.unbuilt` that must be built. Raises NotResolved if a pushed image is missing.

    A preview only warns of that, because it may precede the build or the push.
    """
    running = await _running(session, stack)
    deployed = {image_key(spec.annotations.labels.get(IMAGE, "")) for spec in running.values()}
    if running and stack.applied_keys:
        stack = replace(stack, unapplied=stack.unapplied | await withheld_keys(session, stack))
    specs = {spec.annotations.name: spec for spec in stack.services}

    async def is_needed(key: str) -> bool:
        name = scoped(stack.name, key)
        image = specs[name].task.container.image
        if has_pull_policy(stack, name, "build"):
            return True
        if key in stack.unbuilt_without_image:
            return name not in running or running[name].annotations.labels.get(IMAGE) != image
        held_only = has_pull_policy(stack, name, "never")
        if image_key(image) in deployed or not (asks_registries or held_only):
            return False
        users = [other for other in running if other in specs and specs[other].task.container.image == image]
        if (absence := await absence_of(session, image, users or [name], held_only=held_only)) is None:
            return False
        if "/" not in image or (absence.is_certain and name not in running):
            return True
        if preview:
            session.warn(f"service {name}: a deploy without --build would be refused now, as {image} was not found")
            return False
        remedy: Wording = "push the image"
        if not absence.is_certain:
            login = offer(f"flota login {shell_words(ImageReference.parse(image).host)}")
            # Without the flag, the deploy finds the image, but the nodes cannot pull it.
            remedy = "try again when the registry answers, or run " + login + " and add " + flag("--with-registry-auth")
        raise NotResolved(
            f"nothing was changed: service {name}: {absence.cause}; "
            + remedy
            + "; to build it from this folder instead, add "
            + flag("--build")
        )

    answers = await session.gather(*map(is_needed, stack.unbuilt))
    return [key for key, answer in zip(stack.unbuilt, answers, strict=True) if answer]


def check_can_build(session: Session, stack: Stack, needed: Sequence[str]) -> None:
    """Raise NodeOnly if the session reaches no builder."""
    if session.remote:
        raise NodeOnly(
            f"nothing was changed: service {scoped(stack.name, needed[0])} needs a build, which only a node runs: "
            "deploy on a manager or over SSH, or push the image and name it with image:"
        )


async def keep_built_images(session: Session, stack: Stack) -> None:
    """Leave each unbuilt service without `image` what it runs. Its name may have moved, and belongs to no registry."""
    kept = {scoped(stack.name, key) for key in stack.unbuilt_without_image}
    running = await _running(session, stack) if kept else {}
    for spec in stack.services:
        if (name := spec.annotations.name) in kept and name in running and stack.build_of(spec) is None:
            keep_image(spec, running[name])


async def _running(session: Session, stack: Stack) -> dict[str, ServiceSpec]:
    return {service.spec.annotations.name: service.spec for service in await services_of(session, stack.name)}
