"""Validation of a service's image: a name, not the id of an image on one machine, and from an allowed registry."""

import re
from collections.abc import Iterable

from flota.specs.errors import SpecError
from flota.v1.image_references import ImageReference

_BARE_ID = re.compile(r"[a-f0-9]{64}")


def check_image(reference: str) -> None:
    """Raises SpecError with the error in the reference."""
    if not reference:
        raise SpecError("", "image is empty: name one, for example busybox:latest")
    if _BARE_ID.fullmatch(reference):
        raise SpecError.of("", "image", reference, "a name is needed, not the id of an image on one machine")
    try:
        ImageReference.parse(reference)
    except ValueError as error:
        raise SpecError.of("", "image", reference, str(error)) from None


def check_registry(text: str) -> None:
    """Raises SpecError unless this is HOST[:PORT][/PATH]."""
    try:
        _beginning(text)
    except ValueError:
        allowed = "HOST[:PORT][/PATH] is needed, such as registry.example.com:5000/team or docker.io/library"
        raise SpecError.of("", "registry", text, allowed) from None


def comes_from(image: str, registries: Iterable[str]) -> bool:
    """Whether an image is from one of these registries, or below the path there. Both are valid."""
    name = ImageReference.parse(image).name.lower()
    return any(f"{name}/".startswith(f"{_beginning(registry)}/") for registry in registries)


def same_registry(image: str, other: str) -> bool:
    """Whether a login for one image may be sent for the other."""
    try:
        return ImageReference.parse(image).host.lower() == ImageReference.parse(other).host.lower()
    except ValueError:
        return False


def _beginning(registry: str) -> str:
    """The prefix of full image names in a registry. Raises ValueError."""
    # Parsed like an image's name, so that both are normalized alike; Docker Hub's names have at least two parts.
    below = "/a/a"
    found = ImageReference.parse(registry + below)
    if found.host == "docker.io" and not registry.lower().startswith(("docker.io", "index.docker.io")):
        raise ValueError("the host is missing")
    return found.name.lower().removesuffix(below)
