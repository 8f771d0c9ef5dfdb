"""Reads the text files that users write, which are in UTF-8."""

import codecs
import re
from collections.abc import Iterator

NOT_TEXT = "it is not text in UTF-8: save it in that encoding"
# The mark of UTF-32 comes first, because its little-endian form begins with that of UTF-16.
_MARKS = {
    "UTF-32": (codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE),
    "UTF-16": (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE),
    "UTF-8": (codecs.BOM_UTF8,),
}
_EXPORT = re.compile(r"\Aexport\s+")
_QUOTED = re.compile(r"""(["'])(.*?)\1(?:\s*#.*)?""", re.DOTALL)


class NotText(ValueError):
    """A file of credentials is in another encoding."""


def decoded(data: bytes, errors: str = "strict") -> str:
    """Return a file's text. Raises UnicodeDecodeError, unless `errors` is "replace"."""
    # Text has no zero bytes. A file in UTF-16 has, and would pass for lines that match nothing.
    if errors != "replace" and (zero := data.find(0)) >= 0:
        raise UnicodeDecodeError("utf-8", data, zero, zero + 1, NOT_TEXT)
    text = data.decode("utf-8-sig", errors)
    # A file whose lines end only in \r would be one line, perhaps a comment.
    return text if "\n" in text else text.replace("\r", "\n")


def key_values(data: bytes) -> Iterator[tuple[int, str, str | None]]:
    """Yield the number, key and value of each KEY=VALUE line. A line without = has the value None. Raises NotText.

    Blank lines, `export`, the quotes around a value and comments are dropped. As in `.env`, a comment after a value
    without quotes begins with a space and #. Nothing is substituted or unescaped.
    """
    for number, line in enumerate(decoded(data, "replace").split("\n"), 1):
        key, equals, rest = _EXPORT.sub("", line.strip()).partition("=")
        quoted = _QUOTED.fullmatch(rest.strip())
        key, value = key.strip(), quoted[2] if quoted else rest.partition(" #")[0].strip()
        is_comment = not key or key.startswith("#")
        # A comment may be in another encoding, but UTF-16 shows by its zero bytes in any line.
        if "\0" in line or (equals and not is_comment and "\N{REPLACEMENT CHARACTER}" in key + value):
            raise NotText(NOT_TEXT)
        if not is_comment:
            yield number, key, value if equals else None


def warning_of_mark(data: bytes) -> str:
    """Return a warning if a secret or config, which is stored unchanged, begins with a byte-order mark."""
    for encoding, marks in _MARKS.items():
        if data.startswith(marks):
            return (
                f"it is saved as {encoding} with a byte-order mark, which programs take for part of the content: "
                "save it as UTF-8 without one"
            )
    return ""
