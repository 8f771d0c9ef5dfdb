"""Values that a deploy keeps from existing objects, and network settings that it cannot change."""

import copy

from flota.specs.networks.network_options import ENCRYPTED_OPTION
from flota.specs.services.task_images import variants_of
from flota.stacks.translation.names import IMAGE, RESTARTS
from flota.stacks.translation.to_compose import own_labels
from flota.v1.specs_pb2 import NetworkSpec, ServiceSpec


def adapted(asked: ServiceSpec, stored: ServiceSpec, resolve_image: str) -> ServiceSpec:
    """Return `asked`, with the fields that Compose files lack copied from the existing service."""
    spec = copy.deepcopy(asked)
    # Files cannot force an update: keep the counter of `service update --force`.
    spec.task.force_update = stored.task.force_update
    if RESTARTS in stored.task.container.labels:
        spec.task.container.labels[RESTARTS] = stored.task.container.labels[RESTARTS]
    if asked.annotations.labels[IMAGE] == stored.task.container.image and IMAGE in stored.annotations.labels:
        # `stack export` writes the running image with its digest. Keep the stored image label, so that deploying an
        # exported file changes nothing.
        spec.annotations.labels[IMAGE] = stored.annotations.labels[IMAGE]
    same_image = stored.annotations.labels.get(IMAGE) == asked.annotations.labels[IMAGE]
    if resolve_image != "always" and same_image and "@" not in asked.task.container.image:
        # Keep the digest to which the image was resolved earlier, unless a build has provided a new one.
        spec.task.container.image = stored.task.container.image
    if same_image and not spec.task.placement.platforms:
        # Keep the platforms that were resolved from the image.
        spec.task.placement.platforms.extend(stored.task.placement.platforms)
    if not spec.task.container.image_variants:
        # Compose files cannot declare per-architecture images. Keep the stored variants of this image, except for
        # architectures that the placement no longer allows.
        spec.task.container.image_variants.extend(stored.task.container.image_variants)
        allowed = {one.architecture for one in spec.task.placement.platforms}
        kept = [one for one in variants_of(spec.task) if not allowed or one.architecture in allowed]
        spec.task.container.ClearField("image_variants")
        spec.task.container.image_variants.extend(kept)
    return spec


def network_differences(stored: NetworkSpec, asked: NetworkSpec) -> list[str]:
    """The keys in a file that differ from an existing network."""
    found = []
    stored_options, asked_options = dict(stored.driver.options), dict(asked.driver.options)
    if ENCRYPTED_OPTION not in asked_options:
        # The cluster chose this value when the network was created.
        stored_options.pop(ENCRYPTED_OPTION, None)
    if stored_options != asked_options:
        found.append("driver_opts")
    for field, word in (("internal", "internal"), ("attachable", "attachable"), ("ipv6_enabled", "enable_ipv6")):
        if getattr(stored, field) != getattr(asked, field):
            found.append(word)
    if list(stored.ipam) != list(asked.ipam):
        found.append("ipam")
    if own_labels(stored.annotations.labels) != own_labels(asked.annotations.labels):
        found.append("labels")
    return found
