"""Makes untrusted text safe to print: replaces characters that a terminal would interpret."""

import re

# Control characters except tab and newline, and bidirectional formatting characters.
_ORDERS = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")
_INSTEAD = "\N{REPLACEMENT CHARACTER}"


def plain(text: str) -> str:
    """Replace each character that a terminal would interpret with U+FFFD."""
    return text if text.isascii() and text.isprintable() else _ORDERS.sub(_INSTEAD, text)
