"""Has gRPC's client keep the status with which the other side has ended a stream.

When a message could not be sent because of that, it replaces the status by one of its own, "Internal error from Core",
and nobody learns why the call was refused (https://github.com/grpc/grpc/issues/36066).
"""

from typing import Any

from grpc.aio import _call

_BEGIN = "_init_stream_request_mixin"


class _KeepsStatus:
    """A call of gRPC's core whose status is not replaced."""

    __slots__ = ("_call",)

    def __init__(self, call: Any) -> None:
        self._call = call

    def __getattr__(self, name: str) -> Any:
        return getattr(self._call, name)

    def __repr__(self) -> str:
        return repr(self._call)

    def set_internal_error(self, text: str) -> None:
        """A message could not be sent."""
        if not self._call.done():
            self._call.set_internal_error(text)


def mend() -> None:
    """For all streams that this process begins from now on."""
    streams = getattr(_call, "_StreamRequestMixin", None)
    begin = getattr(streams, _BEGIN, None)
    if begin is None:
        # Another release of gRPC, which works in another way.
        return

    def begin_keeping(call: Any, requests: Any) -> None:
        call._cython_call = _KeepsStatus(call._cython_call)
        begin(call, requests)

    setattr(streams, _BEGIN, begin_keeping)
