"""Quotes the values in the commands that flota prints for pasting. Pure.

    f"see why: flota service logs {shell_words(name)}"

Every such value goes through `shell_words`, because whoever chose it may not be the one who pastes the command.
"""

import shlex

_LITERAL_BYTES = frozenset(range(0x21, 0x7F)) - frozenset(b"'\\")


def shell_words(*arguments: object) -> str:
    """Return the arguments, separated by spaces, so that a POSIX shell passes each one on unchanged.

    Plain names stay as they are. Join the fields of a flag such as `--mount` with `pairs.join_fields` first. No
    quoting keeps a program from reading `-x` as an option, so write `--` before an operand that can begin with `-`.
    """
    return " ".join(_word(str(argument)) for argument in arguments)


def _word(text: str) -> str:
    if text.isprintable() and "  " not in text:
        return shlex.quote(text)
    # Messages keep neither control characters nor runs of spaces. A shell older than POSIX.1-2024 does not decode
    # $'…', but still reads one word and runs nothing, because the word contains no quote.
    data = text.encode(errors="surrogateescape")
    return "$'" + "".join(chr(byte) if byte in _LITERAL_BYTES else f"\\x{byte:02x}" for byte in data) + "'"
