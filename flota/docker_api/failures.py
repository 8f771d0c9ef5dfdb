"""Errors in the format of Docker's API: {"message": …} with Docker's status codes.

The status codes follow moby's api/server/httpstatus. Messages that clients match on use Docker's wording.
"""

import grpc
import grpc.aio

from flota.rpc.errors import FlotaError, OutOfSequence, error_from
from flota.specs.messages.error_reasons import Reason

_STATUS = {
    grpc.StatusCode.INVALID_ARGUMENT: 400,
    grpc.StatusCode.OUT_OF_RANGE: 400,
    grpc.StatusCode.FAILED_PRECONDITION: 400,
    grpc.StatusCode.UNAUTHENTICATED: 401,
    grpc.StatusCode.PERMISSION_DENIED: 403,
    grpc.StatusCode.NOT_FOUND: 404,
    grpc.StatusCode.ALREADY_EXISTS: 409,
    grpc.StatusCode.UNIMPLEMENTED: 501,
    grpc.StatusCode.UNAVAILABLE: 503,
}
_OUT_OF_SEQUENCE = "rpc error: code = Unknown desc = update out of sequence"


class HttpFailure(Exception):
    """An error with its HTTP status."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


def failure_of(error: FlotaError | grpc.RpcError) -> HttpFailure:
    """The HTTP status and message for a failed call."""
    typed = error if isinstance(error, FlotaError) else error_from(error)
    text = str(typed).replace('"flota swarm', '"docker swarm').replace("run flota swarm", "run docker swarm")
    if isinstance(typed, OutOfSequence):
        return HttpFailure(500, f"{_OUT_OF_SEQUENCE} ({text.partition(': ')[2] or text})")
    if typed.reason in (Reason.NOT_A_MANAGER, Reason.WRONG_SWARM_STATE):
        return HttpFailure(503, text)
    if typed.reason is Reason.REQUEST_TOO_LARGE:
        return HttpFailure(400, text)
    return HttpFailure(_STATUS.get(typed.code, 500), text)
