"""Prints findings as text or as data."""

import click

from flota.admin.doctor.result import CheckResult
from flota.terminal.output.screen import echo, is_for_people
lazy from flota.terminal.output.colours import painted
lazy from flota.terminal.output.objects import print_data
lazy from flota.terminal.output.wrapping import remedy_lines

_SIGNS = {"ok": ("✓", "green"), "warning": ("!", "yellow"), "failure": ("✗", "red")}


def report(found: list[CheckResult], form: str | None) -> None:
    """Print the findings as text, or as data in the format `form`. Exits with status 1 if any is a failure."""
    if form is not None:
        rows = [
            {"area": each.area, "verdict": each.verdict, "what": each.what, "advice": each.advice}
            | ({} if each.tried else {"tried": False})
            | ({"code": each.code} if each.code else {})
            for each in found
        ]
        print_data(rows, form)
    else:
        for line in _lines(found):
            echo(line)
    if any(each.verdict == "failure" for each in found):
        raise click.exceptions.Exit(1)


def _lines(found: list[CheckResult]) -> list[str]:
    width = max((len(each.area) for each in found), default=0)
    lines = []
    for each in found:
        sign, colour = _SIGNS[each.verdict] if each.tried else ("?", "yellow")
        if each.code and each.verdict == "ok":
            sign = "i"
        lines.append(painted(sign, colour, f" {each.area:<{width}}  {each.what}"))
        if each.code and is_for_people():
            lines += remedy_lines(each.advice, " " * (width + 4))
        elif each.advice:
            lines.append(f"  {'':<{width}}  → {each.advice}")
    counts = [sum(1 for each in found if each.verdict == verdict) for verdict in ("failure", "warning")]
    words = [
        f"{count} {word}{'s' if count != 1 else ''}" for count, word in zip(counts, ("failure", "warning"), strict=True)
    ]
    fine = "All is well." if all(each.tried for each in found) else "No fault found, but not everything was tried."
    return [*lines, "", ", ".join(words) if any(counts) else fine]
