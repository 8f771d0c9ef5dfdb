"""Limits a request's line and headers together. aiohttp limits only each of them, and would hold 128 times as much."""

from typing import Any

from aiohttp import EMPTY_PAYLOAD, StreamReader, web
from aiohttp.http_exceptions import BadHttpMessage

# What Go's server, and thus Docker, reads of a request's head. dockerode repeats a whole spec in the query or a header.
MAX_HEAD_BYTES = (1 << 20) + 4096


def with_head_limit(connection: web.RequestHandler) -> web.RequestHandler:
    """Make a new connection refuse a head, or trailers, that are still incomplete after MAX_HEAD_BYTES."""
    parser: Any = _CountingParser(connection._parser)
    connection._parser = parser
    return connection


class _CountingParser:
    """Wraps aiohttp's parser, and counts the bytes since it has last produced a request or a part of a body."""

    def __init__(self, parser: Any) -> None:
        self._parser = parser
        self._body: StreamReader = EMPTY_PAYLOAD
        self._held = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._parser, name)

    def feed_data(self, data: bytes) -> Any:
        if self._held > MAX_HEAD_BYTES:
            error = BadHttpMessage(f"the request's headers have more than {MAX_HEAD_BYTES} bytes")
            if not self._body.is_eof():
                self._body.set_exception(web.RequestPayloadError(error.message))
            raise error
        before = self._body.total_bytes
        messages, is_upgraded, tail = self._parser.feed_data(data)
        self._held = 0 if messages or self._body.total_bytes > before else self._held + len(data)
        if messages:
            _, self._body = messages[-1]
        return messages, is_upgraded, tail
