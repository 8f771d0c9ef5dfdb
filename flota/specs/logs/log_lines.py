"""Log lines as flota's processes hold them, and their two forms in a gRPC message. Pure.

A log may have millions of lines, and one LogMessage costs microseconds in each process. A line is therefore a plain
tuple, and travels in the columns of a LogBlock, which builtins convert without running Python for each line.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import accumulate, count
from operator import add, itemgetter
from time import gmtime, strftime
from typing import NamedTuple

from flota.v1.logs_pb2 import LogContext, LogMessage, LogStream, PublishLogsMessage, SubscribeLogsMessage

_SECOND = 10**9
# The approximate bytes that a line takes beside its data.
_BLOCK_OVERHEAD, _MESSAGE_OVERHEAD = 16, 100


class Source(NamedTuple):
    """What many lines share: the fields of LogContext, and the stream and flags of LogMessage."""

    service_id: str = ""
    node_id: str = ""
    task_id: str = ""
    service_name: str = ""
    slot: int = 0
    resumed: bool = False
    stream: LogStream.ValueType = LogStream.LOG_STREAM_UNSPECIFIED
    unfinished: bool = False
    preview: bool = False
    is_last: bool = False


# (source, time in nanoseconds, ordinal, data)
type Line = tuple[Source, int, int, bytes]
source_of, time_of, data_of = itemgetter(0), itemgetter(1), itemgetter(3)


def line_of(message: LogMessage) -> Line:
    return _source_of(message), message.timestamp.ToNanoseconds(), message.ordinal, message.data


def message_of(line: Line) -> LogMessage:
    source, time, ordinal, data = line
    message = LogMessage(ordinal=ordinal, data=data)
    message.MergeFrom(_shared_fields(source))
    message.timestamp.seconds, message.timestamp.nanos = divmod(time, _SECOND)
    return message


def _source_of(message: LogMessage) -> Source:
    context = message.context
    task = context.service_id, context.node_id, context.task_id, context.service_name, context.slot
    return Source(*task, context.resumed, message.stream, message.unfinished, message.preview, message.is_last)


@lru_cache(maxsize=1024)
def _shared_fields(source: Source) -> LogMessage:
    context = LogContext(
        service_id=source.service_id,
        node_id=source.node_id,
        task_id=source.task_id,
        service_name=source.service_name,
        slot=source.slot,
        resumed=source.resumed,
    )
    return LogMessage(
        context=context,
        stream=source.stream,
        unfinished=source.unfinished,
        preview=source.preview,
        is_last=source.is_last,
    )


def sources_of(lines: Sequence[Line]) -> list[Source]:
    """Return the distinct sources, in the order of their first lines."""
    return list(dict.fromkeys(map(source_of, lines)))


def pack(lines: Sequence[Line], into: PublishLogsMessage | SubscribeLogsMessage, *, as_block: bool) -> None:
    """Put the lines into an empty message, in the form that its receiver has asked for."""
    if not as_block:
        into.messages.extend(map(message_of, lines))
    elif lines:
        sources, times, ordinals, data = zip(*lines, strict=True)
        indexes = dict(zip(dict.fromkeys(sources), count()))
        into.block.sources.extend(map(_shared_fields, indexes))
        into.block.source_indexes.extend(map(indexes.__getitem__, sources))
        into.block.times.extend(times)
        into.block.ordinals.extend(ordinals)
        into.block.data.extend(data)


def unpack(message: PublishLogsMessage | SubscribeLogsMessage) -> list[Line]:
    """Return a message's lines, from either form. Raises ValueError or IndexError if its block is malformed."""
    block = message.block
    sources = map([*map(_source_of, block.sources)].__getitem__, block.source_indexes)
    return [*map(line_of, message.messages), *zip(sources, block.times, block.ordinals, block.data, strict=True)]


def parts(lines: Sequence[Line], most: int, *, as_block: bool) -> Iterator[Sequence[Line]]:
    """Split lines into batches of about `most` bytes, in the form that `pack` gives them."""
    overhead = _BLOCK_OVERHEAD if as_block else _MESSAGE_OVERHEAD
    ends = list(map(add, accumulate(map(len, map(data_of, lines)), initial=0), count(0, overhead)))
    begin = 0
    while begin < len(lines):
        end = bisect_left(ends, ends[begin] + most, begin + 1)
        yield lines[begin:end]
        begin = end


def stamp(time: int) -> bytes:
    """Format a line's time as RFC 3339 in UTC, with nine decimals."""
    seconds, nanoseconds = divmod(time, _SECOND)
    return b"%b.%09dZ" % (_whole_seconds(seconds), nanoseconds)


@lru_cache(maxsize=1)
def _whole_seconds(seconds: int) -> bytes:
    return strftime("%Y-%m-%dT%H:%M:%S", gmtime(seconds)).encode()
