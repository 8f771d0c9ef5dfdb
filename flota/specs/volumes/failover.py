"""Finds the claims that a failover to a volume's copy cannot take along. Pure.

A failover takes all of a task's data, or does not begin. A deploy, `flota status` and `flota upgrade --check` use these
rules to say so in advance. See docs/reference/volume-copies.md.
"""

from collections.abc import Collection, Iterable

from flota.specs.constraints import names_a_node
from flota.specs.messages.diagnostics import Diagnostic, setting
from flota.specs.volumes.claims import Claim, Claims, Kind, claims_of
from flota.specs.volumes.copies import is_leased
from flota.specs.volumes.writers import is_global, is_only_writer
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import OnLoss

# flota does not create a bind source again on another node, because a share may just not be mounted there.
CREATE_PATH = "create the path on each node that may get a copy"


def may_leave(spec: ServiceSpec) -> bool:
    """Whether the user lets the service use whatever another node has at its paths."""
    return spec.lost_after.HasField("duration") or names_a_node(spec.task.placement.constraints)


def failover_volumes(specs: Iterable[ServiceSpec]) -> set[str]:
    """Return the volumes that fail over to their copy by themselves."""
    claims = (claim for spec in specs for claim in claims_of(spec))
    return {claim.source for claim in claims if claim.mount.volume_on_loss == OnLoss.ON_LOSS_COPY}


def followed_volume(spec: ServiceSpec, volumes: Collection[str]) -> str:
    """Return one of the volumes that fail over only together with the service, because it writes to them; or ""."""
    return "" if is_global(spec) else min(claims_of(spec).written.sources.intersection(volumes), default="")


def host_claims(spec: ServiceSpec) -> Claims:
    """Return the claims that would stay on a lost node. A bind source on a network file system is still among them."""

    def stays(claim: Claim) -> bool:
        mount = claim.mount
        if claim.kind is Kind.DEVICE:
            return is_only_writer(spec, mount) and not is_leased(mount) and mount.volume_on_loss != OnLoss.ON_LOSS_EMPTY
        return claim.kind is Kind.BIND

    return Claims() if may_leave(spec) else Claims(filter(stays, claims_of(spec).lasting.written))


def in_words(claim: Claim) -> str:
    """The claim's name in messages."""
    return f"the device of volume {claim.source}" if claim.is_volume else f"bind source {claim.source}"


def lacking_lease(spec: ServiceSpec, volume: str) -> str:
    """Return the first step of a remedy, or "". A failover also waits for a writer of the volume without a lease."""
    if any(is_leased(claim.mount) for claim in claims_of(spec) if claim.source == volume):
        return ""
    return f"give its mount of volume {volume} the same copies and on-loss=copy as the other service's; then "


def ways_out(spec: ServiceSpec, volume: str) -> Diagnostic:
    """What a user can change so that the failover takes place."""
    text = lacking_lease(spec, volume)
    text += "keep those files in a volume with the same copies; or, if the service can do without them, "
    return text + "set x-flota.lost_after: 15s" + setting(" (--lost-after 15s)") + f", and {CREATE_PATH}"
