"""The helper process that sends a tree: it receives the receiver's index, and sends one pass per request."""

import socket
import ssl
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from flota.base.monotonic_event import MonotonicEvent
from flota.specs.messages.error_reasons import Reason
from flota.specs.messages.status_phrases import RECEIVER_SAYS
from flota.worker.volumes.transfer import frames, helper, references
from flota.worker.volumes.transfer.connection import HANDSHAKE_LIMIT, Connection
from flota.worker.volumes.transfer.differ import Differ
from flota.worker.volumes.transfer.frames import Change
from flota.worker.volumes.transfer.helper import Order
from flota.worker.volumes.transfer.index import Entry, Index
from flota.worker.volumes.transfer.tree import TransferError

_REPORT_EVERY = 0.2


def main(next_order: Callable[[], Order]) -> None:
    """Serve the worker's requests. The first one gives the source directory and the receiver's address."""
    order = next_order()
    connection = _connect(order)
    index, received = _receivers_index(connection)
    differ = Differ(Path(order["source"]), index, with_list=True)
    connection.limit_rate(order["bytes_per_second"])
    while True:
        _reported_pass(connection, differ, received, next_order())
        # The receiver deletes these blocks at the end of a pass.
        received.clear()


def _connect(order: Order) -> Connection:
    try:
        plain = socket.create_connection((order["host"], order["port"]), HANDSHAKE_LIMIT)
        connection = Connection(plain, Path(order["identity"]), order["node_id"], accepts=False)
    except OSError as error:
        raise TransferError(f"no connection to {order['host']}, TCP {order['port']}: {helper.words(error)}") from None
    connection.write(Change(frames.HELLO, "", frames.VERSION, order["token"].encode()))
    connection.flush()
    connection.wait_without_limit()
    return connection


def _receivers_index(connection: Connection) -> tuple[Index, set[bytes]]:
    """Return the copy's index, and the hashes of the blocks that interrupted passes have brought."""
    received: set[bytes] = set()
    index = Index(_answer(connection).number)
    blocks: list[bytes] = []
    while (frame := _answer(connection)).kind != frames.DONE:
        if frame.kind == frames.BLOCKS:
            blocks.append(frame.data)
        elif frame.kind == frames.RECEIVED:
            received.update(references.hashes_in(frame))
        else:
            index.put(frame.path, Entry(frame.data, frame.number, b"".join(blocks)))
            blocks.clear()
    return index, received


def _answer(connection: Connection) -> Change:
    frame = connection.read()
    if frame.kind == frames.FAILED:
        refusal = TransferError(f"{RECEIVER_SAYS}: {frame.data[:500].decode(errors='replace')}")
        reasons = {frames.FOR_ANY_CAUSE: Reason.RECEIVER_FAILED, frames.FOR_LACK_OF_SPACE: Reason.RECEIVER_FULL}
        refusal.reason = reasons.get(frame.number)
        raise refusal
    return frame


def _reported_pass(connection: Connection, differ: Differ, received: set[bytes], order: Order) -> None:
    sent_before, over = connection.measure(), MonotonicEvent()
    differ.seen_bytes = differ.seen_files = 0

    def counts() -> dict[str, int]:
        sent = connection.measure() - sent_before
        seen = {"seen_bytes": differ.seen_bytes, "seen_files": differ.seen_files}
        return seen | {"sent_bytes": sent, "is_slow_line": connection.is_slow}

    def report() -> None:
        reported = None
        while not over.wait(_REPORT_EVERY):
            # Report only progress, so that the worker can detect a stuck pass by the lack of messages.
            if reported != (reported := counts()):
                helper.say(**reported)

    reporter = threading.Thread(target=report, daemon=True)
    reporter.start()
    try:
        with connection.yielding():
            _pass(connection, differ, received, order)
    finally:
        over.set()
        reporter.join()
    helper.say(**counts(), done=True)


def _pass(connection: Connection, differ: Differ, received: set[bytes], order: Order) -> None:
    # A receiver that aborts sends the reason before it closes the connection, so read that below.
    with suppress(ConnectionError, ssl.SSLError):
        connection.write(Change(frames.BEGIN, "", order["epoch"]))
        for change in references.with_references(differ.changes(order["settle"]), received, differ.index.seed):
            connection.write(change)
        connection.write(Change(frames.END, "", order["serial"], differ.index.digest.to_bytes(16)))
        connection.flush()
    if _answer(connection) != Change(frames.DONE, "", 0, differ.index.digest.to_bytes(16)):
        raise TransferError("the receiver did not confirm the tree's digest")


if __name__ == "__main__":
    helper.run(main)
