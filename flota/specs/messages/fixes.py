"""Builds the fix of a problem: its text for people, and the commands in it for programs. Pure.

    "start it; if it is gone: " + offer(f"flota node rm {shell_words(name)}")

The dashboard makes its buttons from the offered commands, so the text around them may change freely.
"""

from collections.abc import Iterable
from dataclasses import dataclass


@dataclass(frozen=True)
class Fix:
    """A text, and the commands in it that a client may offer to run. `+` joins it with a text or another fix."""

    text: str
    commands: tuple[str, ...] = ()

    @classmethod
    def of(cls, fix: Fix | str) -> Fix:
        return fix if isinstance(fix, Fix) else cls(fix)

    def __add__(self, other: Fix | str) -> Fix:
        following = Fix.of(other)
        return Fix(self.text + following.text, self.commands + following.commands)

    def __radd__(self, text: str) -> Fix:
        return Fix(text) + self

    def __str__(self) -> str:
        return self.text


def offer(command: str) -> Fix:
    """Return the part of a fix that is a whole command line, which runs as it is."""
    return Fix(command, (command,))


def joined(steps: Iterable[Fix], separator: str = "; ") -> Fix:
    """Return the steps as one fix."""
    fix = Fix("")
    for step in steps:
        fix += separator + step if fix.text else step
    return fix


def as_lines(steps: Iterable[Fix]) -> list[str]:
    """Return the steps as the last lines of a failed command."""
    return [step.text[:1].upper() + step.text[1:] for step in steps]
