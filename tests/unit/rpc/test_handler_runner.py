"""Which errors of a call are logged as bugs."""

import grpc.aio
import pytest
from structlog.testing import capture_logs

from flota.rpc.auth.callers import Caller
from flota.rpc.contract import methods
from flota.rpc.handler_runner import GuardedCall
from flota.v1.auth_pb2 import Caller as Kind


async def test_a_caller_that_disconnects_before_the_response_is_not_logged():
    async def answer(request, context):
        # `context.abort` raises this error once the caller's deadline has passed.
        raise grpc.aio.InternalError("execute_batch failed")

    method, handler = methods()["/flota.v1.Control/ListServices"], grpc.unary_unary_rpc_method_handler(answer)
    call = GuardedCall(method, handler, lambda *_: Caller(Kind.CALLER_LOCAL), {}, None, None).handler().unary_unary
    with capture_logs() as logs, pytest.raises(grpc.aio.InternalError):
        await call(b"", None)
    assert logs == []
