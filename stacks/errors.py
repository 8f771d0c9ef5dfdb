"""Errors in Compose files: one line that names the place."""

from flota.specs.messages.diagnostics import Diagnostic, Wording


def one_line(text: str) -> str:
    """`text` with line breaks and invisible characters escaped."""
    return text if text.isprintable() else "".join(each if each.isprintable() else repr(each)[1:-1] for each in text)


class ComposeError(Exception):
    """An error in a Compose file: the place, the problem and the fix."""

    def __init__(self, message: Wording, file: str = "", line: int = 0, key: str = "", missing_path: str = "") -> None:
        place = f"{file}:{line}: " if file and line else f"{file}: " if file else ""
        super().__init__((place + (f"{key}: " if key else "") + Diagnostic.of(message)).edited(one_line))
        self.file = file
        self.line = line
        self.key = key
        self.message = str(message)
        # Set if the key names a file that does not exist.
        self.missing_path = missing_path
