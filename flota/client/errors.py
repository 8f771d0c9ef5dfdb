"""Errors of the client. The text of each is written for the user."""

import sys
from collections.abc import Sequence

lazy from flota.specs.messages.diagnostics import Diagnostic, Wording
lazy from flota.specs.messages.error_reasons import Reason

# Docker's words before the error of a call.
DAEMON_SAYS = "Error response from daemon: "
LOG_HEADING = "Last log lines of the failed task:"

# A message of one line, or of several. The command line escapes every line break inside a line.
type Lines = Wording | Sequence[Wording]


def lines_of(message: Lines) -> list[Diagnostic]:
    return [Diagnostic.of(message)] if isinstance(message, str | Diagnostic) else list(map(Diagnostic.of, message))


def not_found(kind: str, name: str, remark: str, text: str = "") -> Wording:
    """Return the message for a missing object. A `remark`, such as a similar name, takes the place of a next step."""
    text = text or f"no such {kind}: {name}"
    return text + remark if remark else Diagnostic(text, Reason.NOT_FOUND, {"kind": kind, "name": name})


class ClientError(Exception):
    """The base of all errors of the client."""

    def __init__(self, message: Lines = "", *, log: Sequence[str] = ()) -> None:
        """`log` has the last lines of a failed task's log. They follow the message's first line."""
        self.diagnostic, *self.details = lines_of(message)
        self.log = log
        super().__init__("\n".join(map(str, self.lines)))

    @property
    def lines(self) -> list[Diagnostic]:
        """The whole message."""
        return [self.diagnostic, *lines_of(self.quoted_log), *self.details]

    @property
    def quoted_log(self) -> list[str]:
        return [LOG_HEADING, *(f"  {line}" for line in self.log)] if self.log else []


class InvalidInput(ClientError):
    """The client found an argument invalid, and sent nothing."""


class Unavailable(ClientError):
    """The daemon cannot be reached, or the cluster has no leader. A write may or may not have been applied."""


class Missing(ClientError):
    """The object does not exist."""


class Refused(ClientError):
    """The daemon refused the request."""


class Forbidden(Refused):
    """The caller's role or certificate does not allow the request."""


class Conflict(Refused):
    """The name is taken, or the object has changed since it was read."""


class NotConverged(ClientError):
    """A service will not converge."""


class NotResolved(ClientError):
    """A registry did not say whether a service's tag has a newer image, so the service keeps its present one."""


class NodeOnly(Refused):
    """The request needs a specific node's daemon, but the session is connected to a swarm as a whole."""


def status_of(error: BaseException) -> str:
    """The name of a failed call's status, such as NOT_FOUND; empty for other errors. Does not load gRPC."""
    grpc = sys.modules.get("grpc")
    return str(error.code().name) if grpc is not None and isinstance(error, grpc.aio.AioRpcError) else ""
