"""Handles changes that the kernel refuses: the remaining changes are still applied, and users learn of the failure."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import structlog

from flota.base import conditions
from flota.base.conditions import Code
from flota.overlay.errors import OverlayError

_log = structlog.get_logger("overlay")
# Seconds after which a condition expires if its change is no longer retried, for example because the network is gone.
_TTL = 40.0


@dataclass
class Attempt:
    failed: bool = False


@contextmanager
def applying(subject: str) -> Iterator[Attempt]:
    """Run one attempt of a change that the caller retries. An OverlayError or OSError is recorded instead of raised.

    A change that keeps failing is reported as a node condition until an attempt succeeds. `subject` is inserted into
    the message "cannot apply …".
    """
    attempt = Attempt()
    try:
        yield attempt
    except (OverlayError, OSError) as error:
        attempt.failed = True
        _log.warning("cannot apply a network change", what=subject, reason=str(error))
        conditions.report(Code.NETWORK_NOT_APPLIED, subject, str(error), ttl=_TTL)
    else:
        conditions.clear(Code.NETWORK_NOT_APPLIED, subject)


def run_all(steps: Iterable[Callable[[], object]]) -> None:
    """Run every step, also after one has failed. Then raise the first OverlayError or OSError."""
    errors: list[Exception] = []
    for step in steps:
        try:
            step()
        except (OverlayError, OSError) as error:
            errors.append(error)
    if errors:
        raise errors[0]
