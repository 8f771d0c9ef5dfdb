"""The progress of a transfer: lines of text, and on a terminal a bar below them."""

import shutil
import sys

from flota.terminal.output.screen import echo, order
lazy from flota.specs.syntax.units import format_size

_BAR = 40


class ProgressBar:
    """Progress lines; on a terminal the last one is a progress bar during transfers."""

    def __init__(self) -> None:
        self._terminal = sys.stdout.isatty()
        self._bar = False

    def show(self, line: str, current: int = 0, total: int = 0) -> None:
        """Show a message, or the bytes transferred so far and their total."""
        if not (self._terminal and total):
            self.clear()
            echo(line)
            return
        done = min(_BAR, _BAR * current // total)
        bar = "=" * done if done == _BAR else "=" * done + ">"
        text = f"[{bar:<{_BAR}}] {format_size(current)}/{format_size(total)}"
        order(f"\r{text[: shutil.get_terminal_size().columns - 1]}\x1b[K")
        sys.stdout.flush()
        self._bar = True

    def clear(self) -> None:
        if self._bar:
            order("\r\x1b[K")
            self._bar = False
