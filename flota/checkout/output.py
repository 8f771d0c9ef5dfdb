"""The last lines of a build that failed. Everybody who may read logs sees them, so they lack what was encrypted."""

import re

_LINES, _MAX_LINE, _KEPT_BYTES = 20, 200, 64 << 10
# A shorter value is no secret, and would be found in every line.
_SHORTEST_SECRET = 4
_COLOURS = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
# Of a line of an env file, YAML or JSON.
_VALUE = re.compile(rb"[=:]\s*(.+)")


class BuildOutput:
    """Of the build that runs, or has failed."""

    def __init__(self) -> None:
        self._tail = bytearray()
        self._hidden: set[bytes] = set()

    def hide(self, *secrets: bytes) -> None:
        """Never show a line of these."""
        lines = (line.strip(b" \t\"',") for secret in secrets for line in secret.splitlines())
        self._hidden.update(line for line in lines if len(line) >= _SHORTEST_SECRET)

    def hide_values(self, text: bytes) -> None:
        """For a decrypted file, whose values a build may get as arguments."""
        self.hide(text, *_VALUE.findall(text))

    def add(self, output: bytes) -> None:
        self._tail += output
        if len(self._tail) > 2 * _KEPT_BYTES:
            # Whole lines: the rest of a secret would not be recognized.
            self._tail = self._tail[-_KEPT_BYTES:].partition(b"\n")[2]

    def take(self, other: "BuildOutput") -> None:
        """Adopt the output of a failed build, unless another build has failed first."""
        self._tail = self._tail or other._tail

    def redacted(self, text: bytes) -> str:
        """`text` without the hidden values."""
        for secret in sorted(self._hidden, key=len, reverse=True):
            text = text.replace(secret, b"***")
        return text.decode(errors="replace")

    def lines(self) -> list[str]:
        lines = _COLOURS.sub("", self.redacted(bytes(self._tail))).expandtabs().splitlines()
        shown = ("".join(filter(str.isprintable, line)).rstrip()[:_MAX_LINE] for line in lines)
        return [line for line in shown if line][-_LINES:]
