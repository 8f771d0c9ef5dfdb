"""Determines which stack an image was built for, and who may use it. Pure.

The managers reject an image if they can tell from its name or id that it belongs to a different stack. Other references
can be resolved only on a node, so nodes also check the image's BUILT_FOR label, which the build sets.
"""

import hashlib
import re
from collections.abc import Collection, Mapping
from functools import lru_cache

from flota.specs.access.ownership import SHARED
from flota.specs.images.image_references import ImageReference

BUILT_FOR = "flota.built-for"
# The registry host in the names of built images. RFC 2606 reserves it, so no real registry has it. Builds ignore the
# image names in a git repository's files, which would let the repository overwrite other stacks' images.
_HOST = "built.invalid"
_ID = re.compile(r"(?:sha256:)?([0-9a-f]{64})")


def namespace_of(stack: str) -> str:
    """Return the name prefix for images built from the stack's repository."""
    return f"{_HOST}/{hashlib.sha256(stack.encode()).hexdigest()[:8]}/"


def files_repository(stack: str) -> str:
    """Return the image name for the project files that the stack's services mount."""
    return f"{namespace_of(stack)}project/files"


def is_shipped_image(reference: str) -> bool:
    """Whether the reference names the project files of any stack."""
    return is_built_name(reference) and "/project/files:" in reference


def is_built_name(reference: str) -> bool:
    """Whether the reference is in the image namespace of any stack, which no registry serves."""
    return reference.startswith(f"{_HOST}/")


def is_foreign_name(reference: str, stacks: Collection[str]) -> bool:
    """Whether the reference is in the image namespace of a stack outside `stacks`."""
    return is_built_name(reference) and not reference.startswith(tuple(map(namespace_of, stacks)))


@lru_cache(maxsize=4096)
def image_key(reference: str) -> str:
    """Return a key that identifies the referenced image: its id or digest, or else its full name with the tag."""
    if found := _ID.fullmatch(reference):
        return f"sha256:{found[1]}"
    try:
        name = ImageReference.parse(reference).tagged()
    except ValueError:
        return reference
    return name.digest or str(name)


def refusal(reference: str, owner: str, stacks: Collection[str]) -> str:
    """The error for a user who is limited to `stacks`. `owner` is empty if the stack's name is not known."""
    return (
        f"image {reference} was built for {f'the stack {owner}' if owner else 'another stack'} (an admin can share "
        f"it with the label {SHARED}={','.join(sorted(stacks))} on a service that runs it)"
    )


def why_refused(
    reference: str, image_id: str, labels: Mapping[str, str], names: Collection[str], stacks: Collection[str]
) -> str:
    """Return why a user limited to `stacks` may not use a node's image, or "". Empty `stacks` means no limit.

    `names` are the image's NAME:TAG and NAME@DIGEST on that node.
    """
    owner = labels.get(BUILT_FOR, "")
    if not stacks or owner in stacks or _is_of_registry(reference, image_id, names):
        return ""
    built = _built_names(names)
    if owner or (built and all(is_foreign_name(name, stacks) for name in built)):
        return refusal(reference, owner, stacks)
    return ""


def has_owner(labels: Mapping[str, str], names: Collection[str]) -> bool:
    """Whether an image with these labels and names was built for a stack."""
    return bool(labels.get(BUILT_FOR) or _built_names(names))


def _built_names(names: Collection[str]) -> list[str]:
    # Release 0.2.0 set no label, so its images are recognized by name. NAME@ID is excluded: an image copied from
    # another node gets whatever name the task requested.
    return [name for name in names if is_built_name(name) and "@" not in name]


def _is_of_registry(reference: str, image_id: str, names: Collection[str]) -> bool:
    """Whether the image was pushed to the repository in `reference`, or pulled from it."""
    try:
        repository = ImageReference.parse(reference).name
    except ValueError:
        return False
    return any(one.name == repository and one.digest not in ("", image_id) for one in map(ImageReference.parse, names))


def pull_receipt(name: ImageReference, login: str) -> str:
    """Return the value by which a node tells the leader that the image's repository has accepted this login."""
    return hashlib.sha256(f"{name.name} {image_key(str(name))} {login}".encode()).hexdigest()
