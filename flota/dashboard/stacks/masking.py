"""Takes values out of a plan and its messages before a page shows them. Pure."""

import json
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from flota.specs.access.passwords import MASK
from flota.stacks.key_changes import Change
from flota.stacks.plan import Step

# A shorter value is not searched for within a text, where it would match by chance.
_MIN_SEARCHED = 4
# An error puts a text with an apostrophe in double quotes.
_QUOTED = [re.compile(f"(?<={quote})[^{quote}]{{{_MIN_SEARCHED},}}(?={quote})") for quote in "\"'"]


def _forms(value: str) -> set[str]:
    """Return the value as it is, and as errors and plans quote it."""
    quoted = (repr(value), json.dumps(value), json.dumps(value, ensure_ascii=False))
    return {value, *(text[1:-1] for text in quoted)}


def _names(variables: Mapping[str, str]) -> dict[str, str]:
    """Map each form of each value to ${NAME}."""
    return {form: f"${{{name}}}" for name, value in variables.items() for form in _forms(value)}


def masker(variables: Mapping[str, str]) -> Callable[[str], str]:
    """Return a function that writes ${NAME} in place of each variable's value, also where it is escaped."""
    names = _names(variables)
    searched = sorted((form for form in names if len(form) >= _MIN_SEARCHED), key=len, reverse=True)

    def mask(text: str) -> str:
        # No regular expression: the cache of `re` would keep the values after the session has ended.
        if text in names:
            return names[text]
        # Every other piece is a name, in which nothing is replaced.
        pieces = [text]
        for form in filter(text.__contains__, searched):
            for index in range(len(pieces) - 1, -1, -2):
                rests = pieces[index].split(form)
                pieces[index : index + 1] = [piece for rest in rests for piece in (names[form], rest)][1:]
        return "".join(pieces)

    return mask


def message_masker(variables: Mapping[str, str]) -> Callable[[str], str]:
    """Like `masker`, for errors and warnings. It also masks the parts of values that they quote, such as a port."""
    names, mask_values = _names(variables), masker(variables)

    def masked_part(part: re.Match[str]) -> str:
        return next((f"part of {name}" for form, name in names.items() if part[0] in form), part[0])

    def mask(message: str) -> str:
        message = mask_values(message)
        for quoted in _QUOTED:
            message = quoted.sub(masked_part, message)
        return message

    return mask


def masked_steps(steps: Iterable[Step], mask: Callable[[str], str], *, hides_former: bool = False) -> list[Step]:
    """Apply `mask` to the steps' values and notes. With `hides_former`, hide the value that a masked one replaces."""

    def masked_change(change: Change) -> Change:
        old, new = change.old and mask(change.old), change.new and mask(change.new)
        return replace(change, old=MASK if old and hides_former and new != change.new else old, new=new)

    def masked_step(step: Step) -> Step:
        step = replace(step, changes=tuple(map(masked_change, step.changes)))
        return step if mask(step.note) == step.note else step.with_note(mask(step.note))

    return list(map(masked_step, steps))
