"""Keeps an error short, whatever the size of the input that it quotes."""

# Every valid name and image reference is shorter than this.
_LONGEST_VALUE = 400


def shortened(text: str, longest: int = _LONGEST_VALUE) -> str:
    """Return the text, without its middle if it has more than `longest` characters."""
    if len(text) <= longest:
        return text
    kept = longest // 4
    return f"{text[:kept]}…{text[-kept:]}"


def quoted(value: object) -> str:
    """Return a value as an error quotes it."""
    return shortened(repr(value))
