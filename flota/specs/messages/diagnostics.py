"""The record of an error, a finding or a problem: a code, a text, quoted output, and the steps of the remedy. Pure.

    "start it; if it is gone: " + offer(f"flota node rm {shell_words(name)}")

`+` keeps the parts, and `str` gives the whole message in the words of the command line. An f-string also gives those
words, so the other clients can no longer use their own. Any exception takes a record in place of its text.
"""

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, NamedTuple

from flota.specs.messages.command_lines import shell_words

if TYPE_CHECKING:
    from flota.v1 import diagnostics_pb2 as api

# In a whole message, these words precede the output. It is the only way to find the output in a text without a record:
# a stored error, or a text into which the leader has copied an error.
BEFORE_OUTPUT = r"(?:exit code|ended with status) -?\d+: |its last output: "

type Wording = Diagnostic | str


class Step(NamedTuple):
    """See diagnostics.proto."""

    words: str = ""
    typed: str = ""
    command: str = ""
    flag: str = ""
    in_file: str = ""
    action: str = ""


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
        steps = tuple(
            Step(one.words, one.typed, one.command, one.flag, one.in_file, one.action) for one in record.steps
        )
        return cls(record.text, record.code, dict(record.names), record.output, steps)

    @classmethod
    def read(cls, record: api.Diagnostic, whole: str) -> Diagnostic:
        """Return the record that came with a whole message, or only that text if the record is missing or outdated."""
        found = cls.from_message(record)
        return found if str(found) == whole else cls(whole)

    def to_message(self) -> api.Diagnostic:
        # Imported lazily: `flota --help` loads this module, and needs no protobuf.
        from flota.v1 import diagnostics_pb2 as api

        steps = [api.Diagnostic.Step(**step._asdict()) for step in self.steps]
        return api.Diagnostic(code=self.code, text=self.text, steps=steps, names=self.names, output=self.output)

    def record_beside_text(self) -> api.Diagnostic | None:
        """Return the record to store or send beside the text, or None if the text says it all.

        A message that quotes output gets none, so that the output is in one place only.
        """
        return self.to_message() if self.steps and not re.search(BEFORE_OUTPUT, str(self)) else None

    @property
    def commands(self) -> list[str]:
        """The commands that a client may offer to run."""
        return [step.command for step in self.steps if step.command]

    @property
    def names_command(self) -> bool:
        """Whether a step offers or mentions a command."""
        return any(step.command or step.action for step in self.steps)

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


def quoting(whole: str, *quoted: Wording) -> Diagnostic:
    """Return the record of a text that quotes other messages. It gets their steps, but not their codes and names.

    A message that was cut short keeps the steps that the text still has.
    """
    for record in map(Diagnostic.of, quoted):
        for count in range(len(record.steps), 0, -1):
            kept = Diagnostic(record.text, output=record.output, steps=record.steps[:count])
            if (words := str(kept)) and words in whole:
                before, _, after = whole.partition(words)
                return quoting(before, *quoted) + kept + quoting(after, *quoted)
    return Diagnostic(whole)


def read_field(message: Any, name: str) -> Diagnostic:
    """Return a string field of a protobuf message, with the record in the field NAME_diagnostic."""
    return Diagnostic.read(getattr(message, f"{name}_diagnostic"), getattr(message, name))


def write_field(message: Any, name: str, wording: Wording) -> None:
    """Set a string field of a protobuf message, and set or clear its record in the field NAME_diagnostic."""
    setattr(message, name, str(wording))
    message.ClearField(f"{name}_diagnostic")
    if (record := Diagnostic.of(wording).record_beside_text()) is not None:
        getattr(message, f"{name}_diagnostic").CopyFrom(record)


def read_list(message: Any, name: str) -> list[Diagnostic]:
    """Return a repeated string field of a protobuf message, with the records in the field NAME_diagnostics."""
    records = {str(record): record for record in map(Diagnostic.from_message, getattr(message, f"{name}_diagnostics"))}
    return [records.get(text, Diagnostic(text)) for text in getattr(message, name)]


def write_list(message: Any, name: str, wordings: Iterable[Wording]) -> None:
    """Set a repeated string field of a protobuf message, and its records in the field NAME_diagnostics."""
    records = list(map(Diagnostic.of, wordings))
    getattr(message, name)[:] = map(str, records)
    message.ClearField(f"{name}_diagnostics")
    getattr(message, f"{name}_diagnostics").extend(filter(None, map(Diagnostic.record_beside_text, records)))


def offer(command: str, typed: str = "{}") -> Diagnostic:
    """Return the step that is a whole command line, which runs as it is. `typed` words it, as in "run `{}`"."""
    return Diagnostic(steps=(Step(typed=typed.format(command), command=command),))


def mention(action: str, *arguments: str) -> Diagnostic:
    """Return the step that names a command as a noun, as in "only `flota secret rm` removes it"."""
    return Diagnostic(steps=(Step(typed=f"`flota {shell_words(*action.split(), *arguments)}`", action=action),))


def flag(name: str, typed: str = "") -> Diagnostic:
    """Return the step that needs a flag of the command, for which other clients have a control of their own."""
    return Diagnostic(steps=(Step(typed=typed or name, flag=name),))


def setting(typed: str, in_file: str = "") -> Diagnostic:
    """Return the step that changes a setting: with flags, or in a Compose file."""
    return Diagnostic(steps=(Step(typed=typed, in_file=in_file),))


def joined(steps: Iterable[Wording], separator: str = "; ") -> Diagnostic:
    """Return the steps as one remedy."""
    remedy = Diagnostic()
    for step in steps:
        remedy += separator + step if remedy.text or remedy.steps else step
    return remedy


def as_lines(steps: Iterable[Diagnostic]) -> list[Diagnostic]:
    """Return the steps as the last lines of a failed command."""
    return [replace(step, text=step.text[:1].upper() + step.text[1:]) for step in steps]
