"""The state of one container's log while it is shipped."""

from collections.abc import Callable
from contextlib import ExitStack

from flota.worker.logs.shipping.log_config import Order
from flota.worker.logs.shipping.reading import Spool


class Source:
    """One container's log that is being shipped."""

    def __init__(self, order: Order, spool: Spool, *, ended: bool) -> None:
        self.order = order
        self.spool = spool
        self.ended = ended
        self.has_unread = True
        # Whether the log is complete and the collector has received all of it.
        self.arrived = False
        self.is_closed = False
        # The log's service or container no longer ships logs. Its lines still wait, but that is not a problem.
        self.is_orphaned = False
        self.watched = ExitStack()
        # Called when `arrived` becomes true.
        self.done: Callable[[], None] = lambda: None

    def again(self) -> None:
        """Rewind to the last saved position."""
        self.spool.close()
        self.spool = Spool(self.spool.path, self.spool.memory)
        self.has_unread = True

    def close(self) -> None:
        """Stop watching and reading the log."""
        self.is_closed = True
        self.watched.close()
        self.spool.close()
