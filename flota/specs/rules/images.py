"""Validation of a service's image: a name, not the id of an image on one machine, and from an allowed registry."""

import re
from collections.abc import Iterable
from contextlib import suppress
from ipaddress import ip_network
from urllib.parse import urlsplit

from flota.specs.errors import SpecError
from flota.specs.images.image_references import ImageReference
from flota.specs.images.registry_logins import registry_host

_HOST = r"(?:[A-Za-z0-9](?:[A-Za-z0-9._-]{0,252})|\[[0-9A-Fa-f:]{2,39}\])(?::[0-9]{1,5})?"
_MIRROR = re.compile(rf"https?://{_HOST}(?:/[A-Za-z0-9._~/-]{{0,255}})?")
_BARE_ID = re.compile(r"[a-f0-9]{64}")

# The predicate type of the statements that `cosign sign` makes.
COSIGN_PREDICATE = "https://sigstore.dev/cosign/sign/v1"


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
        _name_prefix(text)
    except ValueError:
        allowed = "HOST[:PORT][/PATH] is needed, such as registry.example.com:5000/team or docker.io/library"
        raise SpecError.of("", "registry", text, allowed) from None


def check_mirror(text: str) -> None:
    """Raises SpecError unless this is the URL of a mirror."""
    if "@" in text:
        # Do not quote the URL in the error, because it contains a password.
        raise SpecError("", "a registry mirror's URL has credentials: each node has them in /etc/containers/auth.json")
    if not _MIRROR.fullmatch(text) or not _is_url(text):
        raise SpecError.of("", "registry mirror", text, "http[s]://HOST[:PORT][/PATH] is needed")


def check_insecure_registry(text: str) -> None:
    """Raises SpecError unless this is HOST[:PORT] or a range of addresses."""
    with suppress(ValueError):
        if ip_network(text, strict=False) if "/" in text else re.fullmatch(_HOST, text):
            return
    raise SpecError.of("", "insecure registry", text, "HOST[:PORT] or a range such as 10.0.0.0/8 is needed")


def _is_url(text: str) -> bool:
    try:
        return urlsplit(text).port != 0
    except ValueError:
        return False


def comes_from(image: str, registries: Iterable[str]) -> bool:
    """Whether an image is under one of the `registries` (HOST[:PORT][/PATH]). The arguments must be valid."""
    name = ImageReference.parse(image).name.lower()
    return any(f"{name}/".startswith(f"{_name_prefix(registry)}/") for registry in registries)


def same_registry(image: str, other: str) -> bool:
    """Whether two images are on the same registry, so that credentials for one may be sent for the other."""
    try:
        return registry_host(ImageReference.parse(image).host) == registry_host(ImageReference.parse(other).host)
    except ValueError:
        return False


def _name_prefix(registry: str) -> str:
    """The prefix of full image names in a registry. Raises ValueError."""
    # Append a dummy path and parse the result as an image name, so that registries and images are normalized alike. The
    # path has two parts, because a one-part name on Docker Hub would get the prefix `library/`.
    below = "/a/a"
    found = ImageReference.parse(registry + below)
    if found.host == "docker.io" and not registry.lower().startswith(("docker.io", "index.docker.io")):
        raise ValueError("the host is missing")
    return found.name.lower().removesuffix(below)
