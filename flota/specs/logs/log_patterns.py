"""The rule for the regular expressions in a new service's or container's log options."""

from collections.abc import Sequence

from flota.specs.messages.error_texts import quoted, shortened
from flota.specs.syntax.patterns import Pattern
from flota.v1.types_pb2 import Driver


def pattern_refusal(driver: Driver, known: Sequence[Driver] = ()) -> str:
    """Say why RE2 cannot match a new pattern, or return "". Nodes would take it for stored, and backtrack."""
    for option in ("env-regex", "labels-regex"):
        text = driver.options.get(option)
        if text and all(one.options.get(option) != text for one in known):
            try:
                Pattern(text)
            except ValueError as error:
                reason = f"{shortened(str(error))}; RE2's syntax is needed"
                return f"invalid {option} {quoted(text)} of the log: {reason}"
    return ""
