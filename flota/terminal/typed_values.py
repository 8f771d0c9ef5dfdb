"""Makes the managers' errors quote a duration, size or CPU count as the user typed it. Pure.

Managers receive only numbers, so they refuse `--for 3000d` as '259200000s'. The command line still has the text.
"""

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress

lazy from flota.specs.errors import BadValue
lazy from flota.specs.syntax.units import NANO, format_duration, parse_cpus, parse_duration, parse_size

# A number or a quoted duration in the managers' "invalid FIELD VALUE: what is allowed".
_REFUSED_VALUE = re.compile(r"(from daemon: invalid [^'\n]*? )('[0-9][\w.+-]*'|[0-9][0-9.e+-]*)(?=: )")
# Values also occur inside an argument: --flag=5m, --route HOST,timeout=5m, --canary 10%:5m.
_SEPARATORS = re.compile("[=,:]")


def as_typed(message: str, arguments: Iterable[str]) -> str:
    """Return `message` with each refused value replaced by its spelling in `arguments`.

    A value is left unchanged if the arguments have no spelling of it, or several.
    """
    words = {word for argument in arguments for word in _SEPARATORS.split(argument)}

    def replace(match: re.Match[str]) -> str:
        spellings = [word for word in words if match[2] in _quoted_forms(word)]
        return f"{match[1]}{spellings[0]!r}" if len(spellings) == 1 and spellings[0] != match[2] else match[0]

    return _REFUSED_VALUE.sub(replace, message)


def _quoted_forms(word: str) -> Iterator[str]:
    """Yield each form in which a manager may quote `word`, read as a duration, a size or a CPU count."""
    with suppress(BadValue):
        length = parse_duration(word)
        yield from map(repr, (f"{length // NANO}s", f"{length / NANO:g}s", format_duration(length)))
    with suppress(BadValue):
        yield str(parse_size(word))
    with suppress(BadValue):
        yield str(parse_cpus(word) / NANO)
