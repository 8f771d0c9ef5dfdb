"""Streams logs from workers to subscribers (proto/flota/v1/logs.proto).

`LogBroker` (broker.py) is the servicer. While this manager leads, it has a `Term` (term.py) that tracks the subscribers
and the connected workers. `selection` selects the tasks, and `subscription` is one subscriber with its bounded buffer.
Nothing is stored, and a subscriber that does not read causes backpressure on the workers.
"""

from flota.manager.logbroker.broker import LogBroker

__all__ = ["LogBroker"]
