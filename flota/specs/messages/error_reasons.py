"""Codes for the errors that callers must tell apart, where the gRPC status is too coarse.

A reason travels in a trailer of the failed call, like `reason` in google.rpc.ErrorInfo. A second trailer has the names
that the error is about, like `metadata` there.
"""

import re
from collections.abc import Mapping
from enum import StrEnum


class Reason(StrEnum):
    """The values are part of the protocol."""

    NOT_A_MANAGER = "not-a-manager"
    # The node cannot join, leave or be unlocked in its present state.
    WRONG_SWARM_STATE = "wrong-swarm-state"
    # The managers cannot connect to a manager that wants to join.
    JOINER_UNREACHABLE = "joiner-unreachable"
    NAME_TAKEN = "name-taken"
    JOB_MODE_FIXED = "job-mode-fixed"
    # A new service would write to the storage of one that its file seems to have lost.
    ATTACHMENT_REFUSED = "attachment-refused"
    PROGRAM_NOT_FOUND = "program-not-found"
    PROGRAM_NOT_EXECUTABLE = "program-not-executable"
    REPOSITORY_DAMAGED = "repository-damaged"
    DISK_FULL = "disk-full"
    # Work on a volume would use the reserve of its node's disk.
    NO_ROOM = "no-room"
    # The receiver has ended a volume's transfer: for lack of space, or for another cause.
    RECEIVER_FULL = "receiver-full"
    RECEIVER_FAILED = "receiver-failed"
    # One end of a transfer has only seen the other one go away.
    PEER_CLOSED = "peer-closed"
    # These name an object's `kind` and `name`, as does NAME_TAKEN. IN_USE also names a `service` that uses it.
    NOT_FOUND = "not-found"
    IN_USE = "in-use"
    # These have the `name` of a node or a service.
    NODE_NOT_DOWN = "node-not-down"
    NODE_IS_MANAGER = "node-is-manager"
    NO_RUNNING_TASK = "no-running-task"
    # A Dockerfile's RUN has failed. It names the `command` and its exit `status`.
    RUN_FAILED = "run-failed"
    INGRESS_IN_USE = "ingress-in-use"
    PORT_TAKEN = "port-taken"
    LAST_MANAGER = "last-manager"
    INVALID_TOKEN = "invalid-token"
    NO_COMMAND = "no-command"
    REQUEST_TOO_LARGE = "request-too-large"
    OTHER_STACK = "other-stack"
    ROLE_NEEDED = "role-needed"
    # Values that probably lack a unit or a suffix. These name the `bytes`, and the `address`.
    TOO_LITTLE_MEMORY = "too-little-memory"
    NO_PREFIX_LENGTH = "no-prefix-length"
    # Input of the wrong shape. The `kind` is the flag or the Compose key; NOT_A_LIST has the quoted `text`.
    NOT_A_PAIR = "not-a-pair"
    NOT_A_LIST = "not-a-list"
    NOT_A_TEXT = "not-a-text"
    NO_SUCH_FILE = "no-such-file"
    # A task has failed: its bind source is missing, or its `program` is a whole command line.
    NO_BIND_SOURCE = "no-bind-source"
    UNSPLIT_COMMAND = "unsplit-command"
    # The service with this `name` does not converge, and its task's error has no code.
    NOT_CONVERGING = "not-converging"
    # A task's error or a rollout's message goes on to say what is wrong or what to do, so a client adds no step.
    EXPLAINED = "explained"


# The errors that arrive as text alone. These phrases never change.
_PHRASES = {
    # In the stored status of a backup.
    Reason.REPOSITORY_DAMAGED: "the check of its repository failed",
    # In the output of `flota swarm join`, which `flota node add` runs over SSH.
    Reason.JOINER_UNREACHABLE: "managers cannot reach this one",
}


def reason_from(code: str, message: str) -> Reason | None:
    """Return the reason of an error that came with this code, which may be empty or of a later release."""
    if not code:
        return reason_from_text(message)
    return next((reason for reason in Reason if reason == code), None)


def reason_from_text(message: str) -> Reason | None:
    """Return the reason of an error that came without one."""
    return next((reason for reason, pattern in _PHRASES.items() if re.search(pattern, message)), None)


def refused_change(names: Mapping[str, str], message: str) -> tuple[str, str, str] | None:
    """Return the kind and name of the object that an error of CheckChanges is about, and the rest of its message."""
    if "changed_kind" not in names:
        return None
    kind, name = names["changed_kind"], names["changed_name"]
    return kind, name, message.removeprefix(f"{kind} {name}: ")
