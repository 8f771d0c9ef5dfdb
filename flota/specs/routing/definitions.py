"""Reads middlewares, TLS options and entry points from a file in Traefik's format, YAML or TOML. Pure.

Options are flattened to the form that they have in labels.
"""

import re
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import lru_cache

from flota.specs.errors import SpecError
from flota.specs.syntax.text_files import decoded
from flota.specs.syntax.traefik import Sections

# The maximum file size, kept small because managers parse the file on the event loop that carries heartbeats.
LARGEST = 32 << 10
_MAX_VALUES, _DEEPEST = 5000, 12
# The separator of list items. It is not a comma, because an item in a file may contain commas.
SEPARATOR = "\n"
_SECTIONS = {
    "http": ("http", "middlewares"), "tcp": ("tcp", "middlewares"), "tls": ("tls", "options"),
    "entry point": ("entrypoints",), "service": ("http", "services"),
}  # fmt: skip


@dataclass(frozen=True)
class Definitions:
    """A file's definitions by kind: `http` or `tcp` (middlewares), `tls`, `entry point` or `service`."""

    kinds: dict[str, Sections] = field(default_factory=dict)


@lru_cache(maxsize=64)
def read_file(data: bytes) -> Definitions:
    """Raises SpecError."""
    if len(data) > LARGEST:
        raise SpecError.of("data", "size of a file of middlewares", len(data), f"at most {LARGEST} bytes are allowed")
    found: dict[str, Sections] = {}
    for count, (path, value) in enumerate(_values(_parse(data), ())):
        if count > _MAX_VALUES:
            raise SpecError("data", f"a file of middlewares may have {_MAX_VALUES} values")
        for kind, start in _SECTIONS.items():
            if len(path) > len(start) and tuple(key.lower() for key in path[: len(start)]) == start:
                name, *option = path[len(start) :]
                found.setdefault(kind, {}).setdefault(name, {})[".".join(option).lower()] = value
    if not found.keys() - {"service"}:
        raise SpecError("data", "the file has none of http.middlewares, tcp.middlewares, tls.options and entryPoints")
    return Definitions(found)


def _parse(data: bytes) -> object:
    # Imported lazily: few clusters have such a file.
    from ruamel.yaml.error import YAMLError

    from flota.specs.syntax.yaml_depth import limited_parser

    try:
        text = decoded(data)
        if re.search(r"^[^#\n]*\{\{", text, re.MULTILINE):
            raise ValueError("templates ({{ … }}) are not supported")
        if re.search(r"^[ \t]*\[(http|tcp|tls|entryPoints)\b", text, re.MULTILINE | re.IGNORECASE):
            return tomllib.loads(text)
        if len(re.findall(r"<<\s*:", text)) > _DEEPEST:
            raise ValueError(f"at most {_DEEPEST} merge keys are supported")
        return limited_parser().load(text)
    except (ValueError, TypeError, YAMLError, RecursionError) as error:
        raise SpecError(
            "data", f"the file of middlewares cannot be read: {' '.join(str(error).split())[:200]}"
        ) from None


def _values(node: object, path: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], str]]:
    if len(path) > _DEEPEST:
        raise SpecError("data", f"the file of middlewares is nested more than {_DEEPEST} times")
    if isinstance(node, dict) and node:
        for key, value in node.items():
            yield from _values(value, (*path, str(key)))
    elif isinstance(node, list):
        yield path, "".join(_text(item) + SEPARATOR for item in node)
    else:
        yield path, _text(node)


def _text(value: object) -> str:
    """Format a value as in a label. An empty mapping becomes "true", and a service's server becomes its URL."""
    if isinstance(value, dict) and isinstance(url := value.get("url"), str):
        return url
    if isinstance(value, dict | list):
        return "true"
    return "" if value is None else str(value).lower() if isinstance(value, bool) else str(value).strip()
