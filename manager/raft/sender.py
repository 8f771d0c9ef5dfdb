"""Sends the core's messages, and coalesces commit index updates with later appends.

Messages account for most of the time of a small commit. Followers therefore learn of a new commit index with the next
entries, or after a short delay if there are none. The delay blocks nobody, because a read response or a membership
change flushes the update first.
"""

import asyncio
from collections.abc import Callable

from flota.manager.raft.transport import RaftTransport
from flota.v1.raft_pb2 import RaftMessage

# The maximum seconds that a commit index update waits for entries to accompany it.
_PAUSE = 0.05


class Sender:
    """Sends and coalesces one member's outgoing messages. The owner must call `close`."""

    def __init__(
        self,
        transport: RaftTransport,
        send_snapshot: Callable[[RaftMessage], None],
        is_probed: Callable[[int], bool],
    ) -> None:
        self._transport, self._send_snapshot, self._is_probed = transport, send_snapshot, is_probed
        # The delayed empty appends (commit index updates) by recipient, and the time when the first was delayed.
        self._held: dict[int, RaftMessage] = {}
        self._held_since = 0.0
        self._release: asyncio.TimerHandle | None = None
        self._closed = False

    def send(self, messages: list[RaftMessage]) -> None:
        """Send the messages in order."""
        for message in messages:
            is_commit_notice = message.type == RaftMessage.TYPE_APPEND and not message.entries
            # Never delay a probe: the member gets no entries until it has answered.
            if is_commit_notice and not self._is_probed(message.to):
                self._hold(message)
                continue
            held = self._held.pop(message.to, None)
            # A new append supersedes the delayed one. Before any other message, send the delayed one to keep the order.
            if held is not None and message.type != RaftMessage.TYPE_APPEND:
                self._transport.send(held)
            if message.type == RaftMessage.TYPE_SNAPSHOT:
                self._send_snapshot(message)
            else:
                self._transport.send(message)

    def _hold(self, is_commit_notice: RaftMessage) -> None:
        if self._closed:
            return
        if not self._held:
            self._held_since = asyncio.get_running_loop().time()
        self._held[is_commit_notice.to] = is_commit_notice
        if self._release is None:
            self._release = asyncio.get_running_loop().call_later(_PAUSE, self._send_if_due)

    def _send_if_due(self) -> None:
        """Flush the delayed messages if they are due. If they are newer than this timer, restart the timer."""
        self._release = None
        due = self._held_since + _PAUSE
        if self._held and due > (loop := asyncio.get_running_loop()).time():
            self._release = loop.call_at(due, self._send_if_due)
        else:
            self.flush()

    def flush(self) -> None:
        """Send the delayed messages now."""
        if self._release is not None:
            self._release.cancel()
            self._release = None
        held, self._held = self._held, {}
        for message in held.values():
            self._transport.send(message)

    def close(self) -> None:
        """Drop the delayed messages, and delay no further ones."""
        self._closed = True
        self._held.clear()
        self.flush()
