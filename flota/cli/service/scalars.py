"""Applies the flags of the settings tables (flota/specs/settings/) to a spec. Omitted flags change nothing."""

from collections.abc import Callable, Iterable, Mapping
from typing import IO, Any

from flota.client.files import read_file
from flota.specs.errors import BadValue
from flota.specs.settings.row import Setting
from flota.specs.settings.values import assign, syntax_of
from flota.specs.syntax.text_files import NOT_TEXT, decoded
from flota.terminal.content import read_limited
from flota.terminal.failures import BadFlag
from flota.v1.specs_pb2 import RequiredSignature


def _content(path: str) -> str:
    """The file's text; empty for an empty path, which clears the setting."""
    try:
        return decoded(read_file(path)) if path else ""
    except UnicodeDecodeError:
        raise BadValue(path, NOT_TEXT) from None
    except OSError as error:
        raise BadValue(path, f"the file cannot be read: {error.strerror or error}") from None


def _opened_content(file: IO[str]) -> str:
    try:
        return read_limited(file)
    except UnicodeDecodeError:
        raise BadValue(file.name, "a text file is needed") from None


def _required_signature(text: str) -> RequiredSignature:
    registry, equals, file = text.partition("=")
    if not (registry and equals and file):
        raise BadValue(text, "HOST[/PATH]=KEYFILE is needed")
    try:
        return RequiredSignature(registry=registry, public_key=read_file(file))
    except OSError as error:
        raise BadValue(text, f"{file}: {error.strerror}") from None


# These parsers read files of the client's machine, so only flags have them.
_FILE_PARSERS: Mapping[str, Callable[[Any], Any]] = {
    "FILE": _content,
    "FILENAME": _opened_content,
    "HOST[/PATH]=KEYFILE": _required_signature,
}


def read_settings(settings: Iterable[Setting], flags: Mapping[str, Any]) -> dict[Setting, Any]:
    """The parsed values of the flags that were given, in the order of `settings`. Raises BadFlag."""
    values = {}
    for setting in settings:
        given = flags.get(setting.name) if setting.flag and not setting.custom_flag else None
        if given not in (None, ()):
            parse = _FILE_PARSERS.get(setting.value) or syntax_of(setting).parse
            if setting.repeated:
                values[setting] = [read_flag(setting.name, parse, text) for text in given if text]
            else:
                values[setting] = read_flag(setting.name, parse, given)
    return values


def apply_settings(spec: Any, values: Mapping[Setting, Any]) -> None:
    """Write the result of `read_settings` into a spec. Raises BadFlag."""
    for setting, value in values.items():
        try:
            assign(setting, spec, value)
        except ValueError:
            raise BadFlag(f"invalid {setting.long_flag} {value}: the number is too large or too small") from None


def read_flag(name: str, read: Callable[[Any], Any], value: Any) -> Any:
    """Return read(value). Raises BadFlag, which names the flag."""
    try:
        return read(value)
    except BadValue as error:
        raise BadFlag(error.of(f"--{name.replace('_', '-')}")) from None
    except ValueError:
        # Protobuf raises this error for a number that is out of range for its field.
        raise BadFlag(f"invalid --{name.replace('_', '-')} {value}: the number is too large or too small") from None
