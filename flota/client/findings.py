"""Reads the findings in the leader's responses."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from flota.specs.findings import Finding


def findings_of(response: Any, unchecked: str = "") -> list[Finding]:
    """Return the findings of a response that has the field `findings`.

    A leader before 0.5.0 sends plain warnings at most. `unchecked` names a change that such a leader does not check.
    """
    if response.HasField("findings"):
        return [Finding.from_message(message) for message in response.findings.items]
    findings = [Finding(text) for text in getattr(response, "warnings", ())]
    if unchecked:
        text = f"could not check the effects of {unchecked}: the leader runs an earlier release"
        findings.append(Finding(text, remedy="upgrade the managers"))
    return findings


def report(response: Any, warn: Callable[[str], None], unchecked: str = "") -> None:
    """Pass each of `findings_of` to `warn`."""
    for finding in findings_of(response, unchecked):
        warn(finding)
