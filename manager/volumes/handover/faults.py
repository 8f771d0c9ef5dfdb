"""Tells the failures of a transfer apart, by their codes. Pure."""

from flota.rpc.errors import FlotaError, Unavailable, reason_of
from flota.specs.messages.error_reasons import Reason, reason_from
from flota.v1.volume_rounds_pb2 import RoundOutcome


def faults_of(outcome: RoundOutcome) -> dict[str, FlotaError]:
    """Return the error of each node that has not stored a sync cycle's state, by its id."""
    return {
        node_id: Unavailable(text, reason=reason_from(outcome.fault_reasons.get(node_id, ""), text))
        for node_id, text in sorted(outcome.faults.items())
    }


def is_refusal(error: Exception) -> bool:
    """Whether the receiver has ended the transfer. It then keeps no blocks, and the line is not at fault."""
    return reason_of(error) in (Reason.RECEIVER_FAILED, Reason.RECEIVER_FULL)


def is_lack_of_space(error: Exception) -> bool:
    """Whether a node has no space for the work."""
    return reason_of(error) in (Reason.NO_ROOM, Reason.RECEIVER_FULL)
