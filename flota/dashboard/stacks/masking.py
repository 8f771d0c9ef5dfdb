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
_QUOTED = re.compile(rf"(?<=')[^']{{{_MIN_SEARCHED},}}(?=')")


def _forms(value: str) -> set[str]:
    """Return the value as it is, and as errors and plans quote it."""
    quoted = (repr(value), json.dumps(value), json.dumps(value, ensure_ascii=False))
    return {value, *(text[1:-1] for text in quoted)}


def masker(variables: Mapping[str, str]) -> Callable[[str], str]:
    """Return a function that writes ${NAME} in place of each variable's value, also where it is escaped."""
    names = {form: f"${{{name}}}" for name, value in variables.items() for form in _forms(value)}
    longest_first = sorted(names, key=len, reverse=True)
    patterns = (re.escape(form) if len(form) >= _MIN_SEARCHED else rf"\A{re.escape(form)}\Z" for form in longest_first)
    pattern = re.compile("|".join(patterns))
    return lambda text: pattern.sub(lambda found: names[found[0]], text) if names else text


def masked_error(error: str, variables: Mapping[str, str]) -> str:
    """Mask the values in an error, and the parts of them that it quotes, such as the half of a port mapping."""

    def masked_part(part: re.Match[str]) -> str:
        holders = (name for name, value in variables.items() if any(part[0] in form for form in _forms(value)))
        return f"part of ${{{name}}}" if (name := next(holders, "")) else part[0]

    return _QUOTED.sub(masked_part, masker(variables)(error))


def masked_steps(steps: Iterable[Step], mask: Callable[[str], str], *, hides_former: bool = False) -> list[Step]:
    """Apply `mask` to the steps' values and notes. With `hides_former`, hide the value that a masked one replaces."""

    def masked_change(change: Change) -> Change:
        old, new = change.old and mask(change.old), change.new and mask(change.new)
        return replace(change, old=MASK if old and hides_former and new != change.new else old, new=new)

    def masked_step(step: Step) -> Step:
        step = replace(step, changes=tuple(map(masked_change, step.changes)))
        return step if mask(step.note) == step.note else step.with_note(mask(step.note))

    return list(map(masked_step, steps))
