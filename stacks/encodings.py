"""Decodes text files in UTF-8, or in UTF-16 and UTF-32, which YAML allows and PowerShell's `>` may write."""

from __future__ import annotations

import codecs

# The longest byte-order marks come first, because the UTF-32 little-endian mark begins with the UTF-16 one.
_MARKS = (
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
# Zero-byte patterns that identify a file without a mark that begins with an ASCII character (YAML 1.2, section 5.2).
_ZEROS = (("utf-32-be", b"\0\0\0."), ("utf-32-le", b".\0\0\0"), ("utf-16-be", b"\0."), ("utf-16-le", b".\0"))


def warning_of_mark(data: bytes) -> str:
    """Return a warning if a secret or config begins with a byte-order mark; otherwise ""."""
    encoding = next(
        (name.removesuffix("-le").removesuffix("-be") for mark, name in _MARKS if data.startswith(mark)), ""
    )
    if not encoding:
        return ""
    return (
        f"it is saved as {encoding.upper()} with a byte-order mark, which programs take for part of the content: "
        "save it as UTF-8 without one"
    )


def decoded(data: bytes, errors: str = "strict") -> str:
    """Decode the text without its byte-order mark. If it has no \\n, convert each \\r to \\n.

    Raises UnicodeDecodeError if `errors` is strict.
    """
    text = _text(data, errors)
    # A lone \r comes from old Macs or failed conversions. Unconverted, the file would be one line, perhaps a comment.
    return text if "\n" in text else text.replace("\r", "\n")


def _text(data: bytes, errors: str) -> str:
    for mark, encoding in _MARKS:
        if data.startswith(mark):
            return data[len(mark) :].decode(encoding, errors)
    for encoding, form in _ZEROS:
        if bytes(byte and ord(".") for byte in data[: len(form)]) == form:
            return data.decode(encoding, errors)
    return data.decode(errors=errors)
