"""HAProxy's auxiliary files. User-supplied text goes into these, so that it is never parsed as configuration. Pure.

Formats: configuration.txt, 7.1 (patterns) and 7.3.1 (`map`), version 2.6.
"""

import hashlib
from collections.abc import Iterable, Mapping
from pathlib import Path
from urllib.parse import quote

from flota.specs.routing.route_patterns import translate

# Files with these suffixes are named after their content or an object's id, and are deleted once they are unused.
TRANSIENT = (".list", ".html", ".pem")
# The suffix of maps to which entries can be added at run time (runtime_updates.py).
GROWING = ".map"
# The match limit of a regular expression per request, so that it cannot stall other requests.
_STEPS = 200_000
_UNESCAPED = "!\"$&'()*,/:;<=>@[]^`{|}"


class Files:
    """Collects the files of one configuration."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.contents: dict[str, bytes] = {}
        # Lua scripts that are used.
        self.scripts: set[str] = set()
        self._texts: dict[str, str] = {}
        self._settings: dict[str, str] = {}

    def put(self, content: bytes, ending: str) -> str:
        """The path of a file with this content."""
        name = digest(content) + ending
        self.contents[name] = content
        return f"{self.directory}/{name}"

    def lines(self, lines: Iterable[str]) -> str:
        """The path of a file of patterns."""
        return self.put("".join(f"{line}\n" for line in lines).encode(), ".list")

    def map(self, entries: Mapping[str, object]) -> str:
        """The path of a map; keys are single words."""
        return self.lines(f"{key} {value}" for key, value in entries.items())

    def growing_map(self, name: str, entries: Mapping[str, object]) -> str:
        """Add a map whose file name stays the same when entries are added, and return its path.

        Lookups in the map must not depend on the order of the entries.
        """
        self.contents[name + GROWING] = "".join(f"{key} {value}\n" for key, value in entries.items()).encode()
        return f"{self.directory}/{name}{GROWING}"

    def text(self, text: str) -> str:
        """Return an HAProxy log-format expression that evaluates to this text."""
        key = digest(text.encode())
        self._texts[key] = quote(text, safe=_UNESCAPED)
        return f"%[str({key}),map_str({self.directory}/texts),url_dec]"

    def settings(self, script: str, fields: Mapping[str, Iterable[str]]) -> str:
        """Store `fields` for the Lua `script`, and return their key in the table SETTINGS (settings.lua)."""
        rows = [f"{quote(name, safe='')} {quote(value, safe='')}" for name, all in fields.items() for value in all]
        key = digest("\n".join(rows).encode())
        self._settings[key] = "".join(f"{key} {row}\n" for row in rows)
        self.scripts.add(script)
        return key

    def finish(self) -> dict[str, bytes]:
        """Return the content of all files, by name."""
        texts = "".join(f"{key} {text}\n" for key, text in self._texts.items())
        return self.contents | {"texts": texts.encode(), "settings": "".join(self._settings.values()).encode()}


def digest(content: bytes) -> str:
    """Return a short hash of the content, for use as a name."""
    return hashlib.sha256(content).hexdigest()[:24]


def checker_socket(directory: Path) -> str:
    """The abstract name of the password checker's socket, in HAProxy's network namespace."""
    return f"flota-{digest(bytes(directory))[:8]}-passwords"


def limited(pattern: str) -> str:
    """A pattern that fails to match when it takes too long (pcre2pattern(3), "Setting match resource limits")."""
    return f"(*LIMIT_MATCH={4 * _STEPS}){pattern}"


def decidable(source: str) -> str:
    """Return a pattern that matches any text on which the user's expression stays within the match limit.

    Requests that exceed the limit must be refused: HAProxy would treat them as not matching, and skip an access check.
    """
    return f"(*LIMIT_MATCH={_STEPS})^(?:(?=(?s:.*?){translate(source).text})|)"
