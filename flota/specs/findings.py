"""Findings: the consequences of a change that its author may not expect. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from enum import IntEnum
from typing import Any

from flota.v1 import findings_pb2 as api


class Severity(IntEnum):
    """See findings.proto."""

    HINT = api.Finding.SEVERITY_HINT
    NOTE = api.Finding.SEVERITY_NOTE
    WARNING = api.Finding.SEVERITY_WARNING
    DATA_LOSS = api.Finding.SEVERITY_DATA_LOSS


class Finding(str):
    """The line that users see, with its parts as attributes.

    It is a string because the Python client passes warnings to its callers as strings.
    """

    text: str
    severity: Severity
    remedy: str
    file: str
    line: int
    service: str
    # The service's Compose key that causes the finding, such as "deploy.replicas". It selects the line in a stack file.
    key: str

    def __new__(
        cls,
        text: str,
        severity: Severity = Severity.WARNING,
        *,
        remedy: str = "",
        file: str = "",
        line: int = 0,
        service: str = "",
        key: str = "",
    ) -> Finding:
        location = f"{file}:{line}" if file and line else file
        subject = f"service {service}" if service else ""
        message = f"{text}; {remedy}" if remedy else text
        finding = super().__new__(cls, ": ".join(filter(None, (location, subject, message))))
        vars(finding).update(
            text=text, severity=severity, remedy=remedy, file=file, line=line, service=service, key=key
        )
        return finding

    @classmethod
    def of(cls, warning: str) -> Finding:
        """Return the finding itself, or a plain line as a warning."""
        return warning if isinstance(warning, Finding) else cls(warning)

    def but(self, **parts: Any) -> Finding:
        """Return a copy with some parts replaced."""
        return Finding(**(vars(self) | parts))

    def edited(self, edit: Callable[[str], str]) -> Finding:
        """Return a copy in which `edit` has rewritten each text."""
        return self.but(**{name: edit(getattr(self, name)) for name in ("text", "remedy", "file", "service")})

    @classmethod
    def from_message(cls, message: api.Finding) -> Finding:
        """Read a message. An unknown severity counts as a warning."""
        severity = next((known for known in Severity if known == int(message.severity)), Severity.WARNING)
        file, line = message.location.file, message.location.line
        return cls(message.text, severity, remedy=message.remedy, file=file, line=line, service=message.service)

    def to_message(self) -> api.Finding:
        """Return the message."""
        return api.Finding(
            severity=api.Finding.Severity.ValueType(self.severity),
            text=self.text,
            remedy=self.remedy,
            location=api.FileLocation(file=self.file, line=self.line) if self.file else None,
            service=self.service,
        )


def at_least(severity: Severity, warnings: Iterable[str]) -> list[Finding]:
    """Return the distinct findings that have this severity or a higher one."""
    return [finding for finding in map(Finding.of, dict.fromkeys(warnings)) if finding.severity >= severity]


def by_severity(warnings: Iterable[str]) -> list[Finding]:
    """Return the distinct findings that a change shows, the most severe first."""
    return sorted(at_least(Severity.NOTE, warnings), key=lambda finding: -finding.severity)


def to_message(findings: Iterable[Finding]) -> api.Findings:
    """Return the message for a response."""
    return api.Findings(items=[finding.to_message() for finding in findings])
