"""Makes gRPC's client keep the status with which the server ended a stream.

If a message cannot be sent because the stream has ended, gRPC replaces the status with "Internal error from Core",
which hides why the call was refused (https://github.com/grpc/grpc/issues/36066).
"""

from typing import Any

from grpc.aio import _call

_BEGIN = "_init_stream_request_mixin"


class _KeepsStatus:
    """Wraps a gRPC core call so that a send failure does not overwrite its final status."""

    __slots__ = ("_call",)

    def __init__(self, call: Any) -> None:
        self._call = call

    def __getattr__(self, name: str) -> Any:
        return getattr(self._call, name)

    def __repr__(self) -> str:
        return repr(self._call)

    def set_internal_error(self, text: str) -> None:
        """Record a send failure, unless the call already has a status."""
        if not self._call.done():
            self._call.set_internal_error(text)


def install() -> None:
    """Apply the workaround to all streams that this process opens from now on."""
    streams = getattr(_call, "_StreamRequestMixin", None)
    begin = getattr(streams, _BEGIN, None)
    if begin is None:
        # This gRPC release has different internals.
        return

    def begin_keeping(call: Any, requests: Any) -> None:
        call._cython_call = _KeepsStatus(call._cython_call)
        begin(call, requests)

    setattr(streams, _BEGIN, begin_keeping)
