"""Errors of the image store. They are flota.rpc.errors types, so RPC clients receive them."""

import errno
from collections.abc import Iterator
from contextlib import contextmanager

from flota.rpc.errors import (
    FailedPrecondition,
    Internal,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    ResourceExhausted,
    Unavailable,
)
from flota.specs.messages.diagnostics import Wording
from flota.specs.messages.error_reasons import Reason
from flota.worker.images.layers.compression import Damaged

# The errno of an OSError when the disk is full.
FULL = (errno.ENOSPC, errno.EDQUOT)


class ImageNotFound(NotFound):
    """No such image on this node. The message is for users."""


class BadImage(InvalidArgument):
    """The data is not an image that can be stored. The message is for users."""


class WrongPlatform(BadImage):
    """An index has no image that this machine can run. The message is for users."""


class BadLayer(Exception):
    """A layer cannot be unpacked; becomes a BadImage. The message is for users and names the entry."""


class Withdrawn(Unavailable):
    """An arriving layer can no longer be read. `damaged` means that the data read so far is corrupt."""

    def __init__(self, message: str, *, damaged: bool = False) -> None:
        super().__init__(message)
        self.damaged = damaged


class ImageInUse(FailedPrecondition):
    """The image cannot be removed. The message is for users."""


class PullRefused(PermissionDenied):
    """The registry denies access to the image. The message is for users, and `detail` is the registry's own text."""

    def __init__(self, message: Wording, detail: str = "") -> None:
        super().__init__(message)
        self.detail = detail


class RegistryBlocked(PullRefused):
    """This node is configured not to pull from the registry. The message is for users."""


class RegistryUnavailable(Unavailable):
    """The registry fails or answers incorrectly. The message is for users."""


class RateLimited(RegistryUnavailable):
    """The registry limits requests. The message is for users; `wait` is its Retry-After in seconds, 0 = none."""

    def __init__(self, message: str, wait: float = 0.0) -> None:
        super().__init__(message)
        self.wait = wait


class RegistryUnreachable(RegistryUnavailable):
    """No connection to the registry. The message is for users."""


@contextmanager
def as_api_errors() -> Iterator[None]:
    """Translate file and archive errors into API errors."""
    try:
        yield
    except Damaged as error:
        raise BadImage(str(error)) from None
    except OSError as error:
        if error.errno in FULL:
            raise ResourceExhausted(
                f"no space is left for images on this node: {error}", reason=Reason.DISK_FULL
            ) from None
        raise Internal(f"the image store: {error}") from None
