"""Go's globs in Docker's filters, translated for RE2."""

from flota.specs.syntax.patterns import Pattern


def of_path(text: str) -> Pattern:
    """A glob for image names, as in Go's path.Match: * and ? do not match a slash. Raises ValueError."""
    made, position = "", 0
    while position < len(text):
        letter = text[position]
        position += 1
        if letter in "*?":
            made += "[^/]" + ("*" if letter == "*" else "")
        elif letter == "[":
            end = text.find("]", position + 1)
            if end < 0:
                raise ValueError("a ] is missing")
            made += text[position - 1 : end + 1]
            position = end + 1
        elif letter == "\\":
            if position == len(text):
                raise ValueError("it ends too early")
            made += _plain(text[position])
            position += 1
        else:
            made += _plain(letter)
    return Pattern(f"^(?:{made})$")


def _plain(letter: str) -> str:
    return letter if letter.isalnum() or not letter.isascii() else f"\\{letter}"
