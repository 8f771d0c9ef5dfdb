"""The variables in secrets with the label flota.front-door=dns, which a DNS provider or the DNS command gets."""

import json
from collections.abc import Mapping
from urllib.parse import quote, quote_plus

from flota.rpc.errors import InvalidArgument
from flota.specs.syntax.text_files import NotText, key_values

# A shorter value is no credential, and masking it would garble a message.
_SHORTEST_SECRET = 6


def variables(secret: bytes) -> dict[str, str]:
    """Return the variables of NAME=VALUE lines; other lines are ignored. Raises InvalidArgument."""
    try:
        return {name: value for _, name, value in key_values(secret) if value is not None}
    except NotText as error:
        raise InvalidArgument(f"the credentials cannot be read: {error}") from None


def masked(text: str, credentials: Mapping[str, str]) -> str:
    """Hide the values in a text, also where a URL, JSON or Python's repr has escaped them."""
    # The key of RFC 2136 is the last part of ALGORITHM:NAME:KEY.
    values = {part for value in credentials.values() for part in (value, value.rpartition(":")[2])}
    forms = {
        form
        for value in values
        if len(value) >= _SHORTEST_SECRET
        for form in (value, quote(value), quote_plus(value), json.dumps(value)[1:-1], repr(value)[1:-1])
    }
    for form in sorted(forms, key=len, reverse=True):
        text = text.replace(form, "(hidden)")
    return text
