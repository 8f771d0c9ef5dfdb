"""Errors of the client. The text of each is written for the user."""

import sys

from flota.client.text.lines import ErrorLine, FailureReport


class ClientError(Exception):
    """The base of all errors of the client."""

    @property
    def line(self) -> str:
        """The message with its reason and names. `str` drops them, because YAML, for example, refuses an ErrorLine."""
        message = self.args[0] if self.args else None
        return message if isinstance(message, ErrorLine) else str(self)

    @property
    def report(self) -> FailureReport | None:
        """The reason, the task's log and the advice, if the message consists of these."""
        message = self.args[0] if self.args else None
        return message if isinstance(message, FailureReport) else None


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
