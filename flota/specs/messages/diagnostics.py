"""The record of an error, a finding or a problem: a code, a text, quoted output, and the steps of the remedy. Pure.

    "start it; if it is gone: " + offer(f"flota node rm {shell_words(name)}")

`+` keeps the parts, and `str` gives the whole message in the words of the command line. An f-string also gives those
words, so the other clients can no longer use their own. Any exception takes a record in place of its text.
"""

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from flota.v1 import diagnostics_pb2 as api

# In a whole message, these words precede the output. It is the only way to find the output in a text without a record:
# a stored error, one of a worker of 0.11.0, or a text into which the leader has copied an error.
BEFORE_OUTPUT = r"(?:exit code|ended with status) -?\d+: |its last output: "

type Wording = Diagnostic | str


class Step(NamedTuple):
    """See diagnostics.proto."""

    words: str = ""
    typed: str = ""
    command: str = ""
    flag: str = ""
    in_file: str = ""


@dataclass(frozen=True)
class Diagnostic:
    """See diagnostics.proto. A remedy alone is a record too."""

    text: str = ""
    code: str = ""
    names: Mapping[str, str] = field(default_factory=dict, hash=False)
    output: str = ""
    steps: tuple[Step, ...] = ()

    @classmethod
    def of(cls, message: Wording) -> Diagnostic:
        return message if isinstance(message, Diagnostic) else cls(message)

    @classmethod
    def from_message(cls, record: api.Diagnostic) -> Diagnostic:
        steps = tuple(Step(one.words, one.typed, one.command, one.flag, one.in_file) for one in record.steps)
        return cls(record.text, record.code, dict(record.names), record.output, steps)

    @classmethod
    def read(cls, record: api.Diagnostic, whole: str) -> Diagnostic:
        """Return the record that came with a whole message, or only that text if the record is missing or outdated."""
        found = cls.from_message(record)
        return found if str(found) == whole else cls(whole)

    def to_message(self) -> api.Diagnostic:
        steps = [api.Diagnostic.Step(**step._asdict()) for step in self.steps]
        return api.Diagnostic(code=self.code, text=self.text, steps=steps, names=self.names, output=self.output)

    def for_any_release(self) -> api.Diagnostic | None:
        """Return the record for a message that a manager of 0.11.0 may pass on, or None if the text says it all.

        Such a manager redacts no record, so a message that quotes output gets none.
        """
        return self.to_message() if self.steps and not re.search(BEFORE_OUTPUT, str(self)) else None

    @property
    def commands(self) -> list[str]:
        """The commands that a client may offer to run."""
        return [step.command for step in self.steps if step.command]

    @property
    def before_output(self) -> str:
        """The text as it precedes an output. It ends with BEFORE_OUTPUT, however it is worded."""
        is_marked = re.search(rf"(?:{BEFORE_OUTPUT})\Z", f"{self.text}: ")
        return f"{self.text}: " if is_marked else f"{self.text}; its last output: "

    @property
    def remedy(self) -> str:
        """The steps in the words of the command line."""
        return "".join(step.words + step.typed for step in self.steps)

    def edited(self, edit: Callable[[str], str]) -> Diagnostic:
        """Return a copy in which `edit` has rewritten each text."""
        steps = tuple(Step(*map(edit, step)) for step in self.steps)
        return replace(self, text=edit(self.text), output=edit(self.output), steps=steps)

    def __str__(self) -> str:
        return self._without_steps() + self.remedy

    def _without_steps(self) -> str:
        return self.before_output + self.output if self.output else self.text

    def __add__(self, other: Wording) -> Diagnostic:
        following = Diagnostic.of(other)
        if self.steps or self.output:
            words = following._without_steps()
            whole = replace(self, steps=(*self.steps, *([Step(words)] if words else []), *following.steps))
        else:
            whole = replace(following, text=self.text + following.text)
        return replace(whole, code=self.code or following.code, names={**following.names, **self.names})

    def __radd__(self, text: str) -> Diagnostic:
        return replace(self, text=text + self.text)


def diagnostic_of(error: BaseException) -> Diagnostic:
    """Return the record with which an exception was raised, or its text as one."""
    match error.args:
        case [Diagnostic() as record]:
            return record
    return Diagnostic(str(error))


def offer(command: str, typed: str = "{}") -> Diagnostic:
    """Return the step that is a whole command line, which runs as it is. `typed` words it, as in "run `{}`"."""
    return Diagnostic(steps=(Step(typed=typed.format(command), command=command),))


def flag(name: str, typed: str = "") -> Diagnostic:
    """Return the step that needs a flag of the command, for which other clients have a control of their own."""
    return Diagnostic(steps=(Step(typed=typed or name, flag=name),))


def setting(typed: str, in_file: str = "") -> Diagnostic:
    """Return the step that changes a setting: with flags, or in a Compose file."""
    return Diagnostic(steps=(Step(typed=typed, in_file=in_file),))


def joined(steps: Iterable[Diagnostic], separator: str = "; ") -> Diagnostic:
    """Return the steps as one remedy."""
    remedy = Diagnostic()
    for step in steps:
        remedy += separator + step if str(remedy) else step
    return remedy


def as_lines(steps: Iterable[Diagnostic]) -> list[Diagnostic]:
    """Return the steps as the last lines of a failed command."""
    return [replace(step, text=step.text[:1].upper() + step.text[1:]) for step in steps]
