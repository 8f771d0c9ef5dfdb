"""The access log of this node's front door: HAProxy writes it, this module rotates it.

    access      the current file, a line for each request: MILLISECONDS BACKEND and the visible part (LINE)
    access.N    the rotated file, named as the log readers expect (worker/logs/chain.py)

HAProxy keeps the file open, so a full one is copied and truncated; lines written in the microseconds between are lost.
Query strings are not written: they may hold passwords and tokens.
"""

import os
import shutil
from pathlib import Path

import structlog

_log = structlog.get_logger("door")
# Maximum size of each of the two files, in bytes.
LARGEST = 10 << 20
# Client, method, host and path, status, bytes, milliseconds. HAProxy's configuration.txt, 8.2.6 (version 2.6).
LINE = '"%[date(0,ms)] %b %ci %HM %[var(txn.host)]%HPO %ST %B %Ta"'
# Request data is no longer available when the line is written, so variables keep it.
HOST = "req.fhdr(host),host_only,lower,url_enc"


class AccessLog:
    """The files in a directory."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / "access"

    def open(self) -> int:
        """A descriptor for HAProxy to write to.

        If the disk allows no file, only the log is lost, not the front door.
        """
        try:
            self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            return os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        except OSError as error:
            _log.warning("there is no access log", reason=str(error))
            return os.open(os.devnull, os.O_WRONLY)

    @property
    def is_full(self) -> bool:
        """Whether the file must be rotated (`rotate`)."""
        try:
            return os.stat(self.path).st_size > LARGEST
        except OSError:
            return False

    def clear(self) -> None:
        """Delete the log when it is no longer wanted, as it has clients' addresses. Raises OSError."""
        for path in self.path.parent.glob("access.*"):
            path.unlink(missing_ok=True)
        if self.path.exists():
            # Truncate it first: HAProxy may have it open.
            os.truncate(self.path, 0)

    def rotate(self) -> None:
        """Rotate the log; the old lines are kept if there is room for them. Blocks; raises OSError."""
        former = sorted(
            int(number) for path in self.path.parent.glob("access.*") if (number := path.suffix[1:]).isdigit()
        )
        for old in former:
            self.path.with_name(f"access.{old}").unlink(missing_ok=True)
        copy = self.path.with_name("access.new")
        with self.path.open("rb+") as file:
            try:
                with copy.open("wb") as kept:
                    os.fchmod(kept.fileno(), 0o600)
                    shutil.copyfileobj(file, kept, 1 << 20)
                copy.rename(self.path.with_name(f"access.{max(former, default=0) + 1}"))
            except OSError as error:
                copy.unlink(missing_ok=True)
                _log.warning("the older part of the access log is lost", reason=str(error))
            finally:
                file.truncate(0)
