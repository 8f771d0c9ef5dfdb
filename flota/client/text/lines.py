"""Messages that keep their structure: their own line breaks, their parts, or their error's reason."""

from collections.abc import Iterable, Mapping, Sequence

lazy from flota.specs.messages.error_reasons import Reason

# The lines that follow it are indented.
LOG_HEADING = "Last log lines of the failed task:"


class Multiline(str):
    """A text of several lines. The command line escapes every line break but those between these lines."""

    lines: Sequence[str]

    def __str__(self) -> str:
        # An exception's `str` keeps the lines too.
        return self


def multiline(texts: Iterable[str]) -> Multiline:
    """Join lines, or texts of several lines."""
    lines = [line for text in texts for line in lines_of(text)]
    joined = Multiline("\n".join(lines))
    joined.lines = lines
    return joined


class ErrorLine(str):
    """The message of an error, with its reason and names. A prefix keeps them; any other change drops them."""

    reason: Reason | None
    names: Mapping[str, str]

    def __radd__(self, prefix: str) -> ErrorLine:
        return error_line(f"{prefix}{self}", self.reason, self.names)


def error_line(text: str, reason: Reason | None, names: Mapping[str, str]) -> ErrorLine:
    line = ErrorLine(text)
    line.reason, line.names = reason, names
    return line


def reason_and_names(line: str) -> tuple[Reason | None, Mapping[str, str]]:
    """Return what an error's line is about. Plain text has no reason."""
    return (line.reason, line.names) if isinstance(line, ErrorLine) else (None, {})


def not_found(kind: str, name: str, remark: str, text: str = "") -> str:
    """Return the message for a missing object. A `remark`, such as a similar name, takes the place of a next step."""
    text = text or f"no such {kind}: {name}"
    return text + remark if remark else error_line(text, Reason.NOT_FOUND, {"kind": kind, "name": name})


class FailureReport(Multiline):
    """The text of a failure, which keeps its parts."""

    reason: str
    # The last lines of the failed task's log.
    log: Sequence[str]
    advice: Sequence[str]

    def __new__(cls, reason: str, log: Sequence[str] = (), advice: Sequence[str] = ()) -> FailureReport:
        quoted = [LOG_HEADING, *(f"  {line}" for line in log)] if log else []
        joined = multiline([reason, *quoted, *advice])
        report = super().__new__(cls, joined)
        report.lines = joined.lines
        report.reason = reason
        report.log = log
        report.advice = advice
        return report


def lines_of(text: str) -> Sequence[str]:
    """The lines of a Multiline. Any other text is one line."""
    return text.lines if isinstance(text, Multiline) else [text]


def prefixed(prefix: str, text: str) -> Multiline:
    """Put `prefix` before the first line."""
    first, *rest = lines_of(text)
    return multiline([prefix + first, *rest])
