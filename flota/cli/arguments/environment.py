"""--env and --env-file for services and `exec`. Files are read literally, as by `docker run --env-file`."""

from collections.abc import Iterable, Mapping
from typing import BinaryIO

from flota.client.text.formatting import ellipsis
from flota.specs.errors import BadValue
from flota.specs.syntax.text_files import decoded
from flota.terminal.content import read_limited
from flota.terminal.failures import BadFlag
from flota.terminal.output.screen import echo

_FORM = "KEY=VALUE or KEY is needed, without spaces in KEY"
_MAX_QUOTED = 200


def read_environment(
    files: Iterable[BinaryIO], texts: Iterable[str], mine: Mapping[str, str], flag: str = "--env"
) -> list[str]:
    """Return KEY=VALUE for each variable in `files`, then in `texts` (the values of `flag`).

    A bare KEY takes its value from `mine`, the caller's environment. If KEY is not set there, a file's entry is
    dropped, and a flag's entry unsets the image's variable. Raises BadFlag, which names the line for a file.
    """
    lines: list[str] = []
    for file in files:
        lines += _of_file(read_limited(file), file.name, mine)
    for text in texts:
        key, equals, _ = text.partition("=")
        if not key:
            raise BadFlag(BadValue(text, "KEY=VALUE or KEY is needed").of(flag))
        lines.append(text if equals or key not in mine else f"{key}={mine[key]}")
    return lines


def _of_file(content: bytes, name: str, mine: Mapping[str, str]) -> list[str]:
    lines: list[str] = []
    try:
        text = decoded(content)
    except UnicodeDecodeError as error:
        number = content.count(b"\n", 0, error.start) + 1
        raise BadFlag(f"invalid --env-file: {name}:{number}: it is not text in UTF-8") from None
    # Only \n ends a line: other line separators of Unicode belong to the value.
    for number, line in enumerate(text.split("\n"), 1):
        line = line.removesuffix("\r").lstrip()
        if not line or line.startswith("#"):
            continue
        try:
            lines += _variable(line, mine)
        except BadValue as error:
            raise BadFlag(f"invalid --env-file: {name}:{number}: {error}") from None
        key, _, value = line.partition("=")
        if len(value) > 1 and value[0] == value[-1] and value[0] in "\"'":
            echo(f"Warning: {name}:{number}: the quotes belong to the value of {key}: leave them out", err=True)
    return lines


def _variable(text: str, mine: Mapping[str, str]) -> list[str]:
    key, equals, _ = text.partition("=")
    if not key or any(character.isspace() for character in key):
        raise BadValue(ellipsis(text, _MAX_QUOTED), _FORM)
    if equals:
        return [text]
    return [f"{key}={mine[key]}"] if key in mine else []
