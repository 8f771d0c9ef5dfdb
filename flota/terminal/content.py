"""Reads content that the user gives as a file or on standard input (-)."""

import os
import sys
from typing import IO, AnyStr, BinaryIO

from flota.client.files import MAX_FILE_BYTES
from flota.specs.syntax.text_files import NOT_TEXT, decoded
from flota.terminal.failures import BadFlag, CommandFailed
lazy from flota.specs.messages.diagnostics import Diagnostic
lazy from flota.specs.messages.error_reasons import Reason
lazy from flota.specs.syntax.units import format_size


def read_limited[AnyStr: (bytes, str)](file: IO[AnyStr], limit: int = MAX_FILE_BYTES) -> AnyStr:
    """Read an open file to its end. Raises CommandFailed if it has more than `limit` bytes."""
    return _within(limit, file, file.read(limit + 1))


def read_text(file: IO[bytes]) -> str:
    """Read an open text file to its end. Raises CommandFailed."""
    return _text(file, read_limited(file))


def read_line(file: IO[bytes]) -> str:
    """Read the first line, without surrounding spaces. Raises CommandFailed."""
    return _text(file, _within(MAX_FILE_BYTES, file, file.readline(MAX_FILE_BYTES + 1))).strip()


def _text(file: IO[bytes], content: bytes) -> str:
    try:
        return decoded(content)
    except UnicodeDecodeError:
        raise CommandFailed(f"{_name(file)}: {NOT_TEXT}") from None


def _name[AnyStr: (bytes, str)](file: IO[AnyStr]) -> str:
    return "standard input" if file.name == "<stdin>" else file.name


def _within[AnyStr: (bytes, str)](limit: int, file: IO[AnyStr], content: AnyStr) -> AnyStr:
    if len(content) <= limit:
        return content
    raise CommandFailed(f"{_name(file)} is too large: at most {format_size(limit)} are allowed")


def open_file(path: str) -> BinaryIO:
    """Open a file for reading; - is standard input. Raises CommandFailed."""
    if path == "-":
        if sys.stdin.isatty():
            raise BadFlag("standard input is a terminal: name a file, or pipe something in")
        return sys.stdin.buffer
    try:
        file = open(path, "rb")  # noqa: SIM115 - the caller closes it
        if os.path.isdir(path):  # noqa: TID251 - no stored data depends on it
            raise IsADirectoryError(21, "Is a directory")
    except OSError as error:
        code = Reason.NO_SUCH_FILE if isinstance(error, FileNotFoundError) else ""
        raise CommandFailed(Diagnostic(f"cannot read {path}: {error.strerror}", code)) from None
    return file


def read_content(path: str, what: str, limit: int) -> bytes:
    """Read a whole file; - is standard input. Content of `limit` bytes or more is refused. Raises CommandFailed."""
    file = open_file(path)
    try:
        data = file.read(limit)
    except OSError as error:
        raise CommandFailed(f"cannot read {path}: {error.strerror}") from None
    finally:
        if path != "-":
            file.close()
    if len(data) == limit:
        name = "standard input" if path == "-" else path
        raise CommandFailed(f"{name} is too large for a {what}: less than {format_size(limit)} are allowed")
    return data
