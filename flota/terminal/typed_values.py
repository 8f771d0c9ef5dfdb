"""Makes the managers' errors quote a duration, size or CPU count as the user typed it. Pure.

Managers receive only numbers, so they refuse `--for 3000d` as '259200000s'. The command line still has the text.
"""

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
lazy from dataclasses import replace

lazy from flota.client.errors import DAEMON_SAYS
lazy from flota.specs.errors import BadValue
lazy from flota.specs.messages.diagnostics import Diagnostic
lazy from flota.specs.syntax.units import NANO, format_duration, parse_cpus, parse_duration, parse_size

# Values also occur inside an argument: --flag=5m, --route HOST,timeout=5m, --canary 10%:5m.
_SEPARATORS = re.compile("[=,:]")


def as_typed(error: Diagnostic, arguments: Iterable[str]) -> Diagnostic:
    """Return the daemon's `error` with its refused value as `arguments` spell it.

    The value is left unchanged if the arguments have no spelling of it, or several.
    """
    if (value := error.names.get("value")) is None or DAEMON_SAYS not in error.text:
        return error
    words = {word for argument in arguments for word in _SEPARATORS.split(argument)}
    spellings = [word for word in words if value in _quoted_forms(word)]
    if len(spellings) != 1 or spellings[0] == value:
        return error
    return replace(error, text=error.text.replace(f" {value}: ", f" {spellings[0]!r}: ", 1))


def _quoted_forms(word: str) -> Iterator[str]:
    """Yield each form in which a manager may quote `word`, read as a duration, a size or a CPU count."""
    with suppress(BadValue):
        length = parse_duration(word)
        yield from map(repr, (f"{length // NANO}s", f"{length / NANO:g}s", format_duration(length)))
    with suppress(BadValue):
        yield str(parse_size(word))
    with suppress(BadValue):
        yield str(parse_cpus(word) / NANO)
