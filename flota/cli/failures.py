"""Command line errors: one line on standard error, and an exit status.

Status 1 means that the command failed, 125 a usage error (as in Docker; `stack diff` uses 2 for changes), and 130 an
interrupt. docs/reference/cli.md has the table. A bug in flota prints one line that says how to get the traceback
(FLOTA_DEBUG=1). This module never imports gRPC: after a failed call, gRPC is already loaded.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterable

import click

from flota.cli.typed_values import as_typed
from flota.client.errors import ClientError, InvalidInput

# The prefix of protobuf's error for a number that does not fit its field.
_OUT_OF_RANGE = "Value out of range: "

FAILED = 1
USAGE = 125
INTERRUPTED = 130
# The exit status that a shell reports for SIGPIPE.
OUTPUT_CLOSED = 141


class CommandFailed(ClientError):
    """The command failed; the message is for the user."""

    def __init__(self, message: str, status: int = FAILED) -> None:
        super().__init__(message)
        self.status = status


class BadFlag(CommandFailed, InvalidInput):
    """A flag's value is wrong."""

    def __init__(self, message: str) -> None:
        super().__init__(message, USAGE)


class ConnectionLost(CommandFailed):
    """The connection to a task broke. As in Docker, status 125 means that flota failed, not the task's program."""

    def __init__(self, consequence: str, reason: str | None = None) -> None:
        super().__init__(f"the connection to the task was lost{f' ({reason})' if reason else ''}: {consequence}", 125)


def discard_output() -> None:
    """Redirect standard output to /dev/null after its reader has closed the pipe, so that the final flush succeeds."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def report(error: BaseException, arguments: Iterable[str] = ()) -> int:
    """Print a message for `error`, which the command line `arguments` caused. Return the exit status."""
    if os.environ.get("FLOTA_DEBUG"):
        import traceback

        traceback.print_exception(error)
    line, status = describe(error)
    if line:
        print(as_typed(line, arguments), file=sys.stderr)
    return status


def describe(error: BaseException) -> tuple[str, int]:
    """The line to print (empty: none) and the exit status for `error`."""
    if isinstance(error, click.exceptions.Exit):
        return "", error.exit_code
    if isinstance(error, KeyboardInterrupt | click.Abort):
        return "", INTERRUPTED
    if isinstance(error, click.UsageError):
        return _usage(error), USAGE
    if isinstance(error, click.ClickException):
        return f"flota: {error.format_message()}", error.exit_code
    if isinstance(error, CommandFailed):
        return f"flota: {error}", error.status
    if isinstance(error, ClientError):
        return f"flota: {error}", USAGE if isinstance(error, InvalidInput) else FAILED
    if isinstance(error, BaseExceptionGroup):
        return describe(error.exceptions[0])
    grpc = sys.modules.get("grpc")
    if grpc is not None and isinstance(error, grpc.RpcError):
        return f"flota: Error response from daemon: {error.details() or error.code().name}", FAILED
    if isinstance(error, OSError):
        return f"flota: {error.strerror or error}{f': {error.filename}' if error.filename else ''}", FAILED
    if isinstance(error, ValueError) and str(error).startswith(_OUT_OF_RANGE):
        return f"flota: the number {str(error).removeprefix(_OUT_OF_RANGE)} is too large or too small", USAGE
    if isinstance(error, UnicodeEncodeError) and error.encoding == "utf-8":
        # Do not quote the text: it may be a password.
        return "flota: an argument, a variable or a file name is not valid UTF-8", USAGE
    return f"flota: this is a defect of flota: {type(error).__name__}: {error} (FLOTA_DEBUG=1 shows where)", FAILED


def _usage(error: click.UsageError) -> str:
    path = error.ctx.command_path if error.ctx is not None else "flota"
    if isinstance(error, click.NoSuchOption | click.NoSuchCommand):
        nearest = f"; did you mean {error.possibilities[0]!r}?" if error.possibilities else "."
        message = error.message.rstrip(".") + nearest
    else:
        message = " ".join(error.format_message().split()).rstrip(".") + "."
    return f"{path}: {message[:1].lower()}{message[1:]} See '{path} --help'."


def fail_with(failures: Iterable[str]) -> None:
    """Raise CommandFailed with a line for each failure, if any."""
    if lines := list(failures):
        raise CommandFailed("\nflota: ".join(lines))


def require_linux(what: str) -> None:
    """Raise CommandFailed unless this machine runs Linux, and this Python has its system calls."""
    if sys.platform != "linux":
        raise CommandFailed(f"{what} needs Linux: run the command on a node, or on another Linux machine")
    # A Python that was built against an old C library, such as conda-forge's, lacks these.
    calls = (os, "memfd_create"), (os, "pidfd_open"), (signal, "pidfd_send_signal")
    if missing := [name for module, name in calls if not hasattr(module, name)]:
        raise CommandFailed(
            f"{what} needs {', '.join(missing)}, which {sys.executable} was built without: install flota with the "
            "distribution's Python (uv tool install --python /usr/bin/python3)"
        )
