"""Command line errors: one line on standard error, and an exit status.

Status 1 means that the command failed, 125 a usage error (as in Docker; `stack diff` uses 2 for changes), and 130 an
interrupt. docs/reference/cli.md has the table. A bug in flota prints one line that says how to get the traceback
(FLOTA_DEBUG=1). This module never imports gRPC: after a failed call, gRPC is already loaded.
"""

import os
import sys
from collections.abc import Iterable, Sequence
lazy import traceback

import click

from flota.client.errors import ClientError, InvalidInput, Lines, lines_of
from flota.terminal.output.repeats import echo_new
from flota.terminal.typed_values import as_typed
lazy from flota.specs.messages.diagnostics import Diagnostic
lazy from flota.terminal.habits import instead_of
lazy from flota.terminal.next_steps import with_next_step

# The prefix of protobuf's error for a number that does not fit its field.
_OUT_OF_RANGE = "Value out of range: "

FAILED = 1
USAGE = 125
INTERRUPTED = 130
# The exit status that a shell reports for SIGPIPE.
OUTPUT_CLOSED = 141


class CommandFailed(ClientError):
    """The command failed; the message is for the user."""

    def __init__(self, message: Lines, status: int = FAILED, *, log: Sequence[str] = ()) -> None:
        super().__init__(message, log=log)
        self.status = status


class BadFlag(CommandFailed, InvalidInput):
    """A flag's value is wrong."""

    def __init__(self, message: Lines) -> None:
        super().__init__(message, USAGE)


class ConnectionLost(CommandFailed):
    """The connection to a task broke. As in Docker, status 125 means that flota failed, not the task's program."""

    def __init__(self, consequence: str, reason: str | None = None) -> None:
        super().__init__(f"the connection to the task was lost{f' ({reason})' if reason else ''}: {consequence}", 125)


def discard_output() -> None:
    """Redirect standard output to /dev/null after its reader has closed the pipe, so that the final flush succeeds."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def report(error: BaseException, arguments: Sequence[str] = (), command: str = "") -> int:
    """Print a message for `error`, which `command` with these `arguments` caused. Return the exit status."""
    if os.environ.get("FLOTA_DEBUG"):
        traceback.print_exception(error)
    message, status = describe(error, arguments)
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    if message:
        lines = _prefixed(error.lines) if isinstance(error, ClientError) else lines_of(message)
        echo_new(*(with_next_step(as_typed(line, arguments), command) for line in lines), err=True)
    return status


def describe(error: BaseException, arguments: Sequence[str] = ()) -> tuple[str, int]:
    """The line to print (empty: none) and the exit status for `error`."""
    if isinstance(error, click.exceptions.Exit):
        return "", error.exit_code
    if isinstance(error, KeyboardInterrupt | click.Abort):
        return "", INTERRUPTED
    if isinstance(error, click.UsageError):
        return _usage(error, arguments), USAGE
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
    if isinstance(error, UnicodeDecodeError) and error.encoding == "utf-8":
        return "flota: a file or standard input is not text in UTF-8", FAILED
    if isinstance(error, UnicodeEncodeError) and error.encoding == "utf-8":
        # Do not quote the text: it may be a password.
        return "flota: an argument, a variable or a file name is not valid UTF-8", USAGE
    return f"flota: this is a defect of flota: {type(error).__name__}: {error} (FLOTA_DEBUG=1 shows where)", FAILED


def _usage(error: click.UsageError, arguments: Sequence[str]) -> str:
    path = error.ctx.command_path if error.ctx is not None else "flota"
    is_unknown = isinstance(error, click.NoSuchOption | click.NoSuchCommand)
    message = error.message if is_unknown else " ".join(error.format_message().split())
    message = f"{path}: {message[:1].lower()}{message[1:].rstrip('.')}"
    if hint := instead_of(error, arguments):
        return f"{message}. Use{':' * hint.startswith('flota ')} {hint}"
    similar = getattr(error, "possibilities", None)
    nearest = f"; did you mean {similar[0]!r}?" if similar else "."
    return f"{message}{nearest} See '{path} --help'."


def fail_with(failures: Iterable[Lines]) -> None:
    """Raise CommandFailed with a line for each distinct failure, if any."""
    if distinct := list(dict.fromkeys(tuple(lines_of(failure)) for failure in failures)):
        raise CommandFailed([*distinct[0], *(line for lines in distinct[1:] for line in _prefixed(lines))])


def _prefixed(lines: Sequence[Diagnostic]) -> list[Diagnostic]:
    return ["flota: " + lines[0], *lines[1:]]


def require_linux(what: str) -> None:
    """Raise CommandFailed unless this machine runs Linux."""
    if sys.platform != "linux":
        raise CommandFailed(f"{what} needs Linux: run the command on a node, or on another Linux machine")
