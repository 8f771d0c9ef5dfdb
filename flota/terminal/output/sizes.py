"""Sizes in output that programs may read. Messages use `format_size` directly."""

from flota.client.text.formatting import decimal_size
from flota.terminal.output.screen import is_for_people
lazy from flota.specs.syntax.units import format_size


def listed_size(size: int) -> str:
    """Format a size for people as everywhere else (4.063MiB), and for programs as Docker does (4.26MB)."""
    if not is_for_people():
        return decimal_size(size)
    return format_size(size)
