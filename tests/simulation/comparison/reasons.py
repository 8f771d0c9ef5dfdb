"""Looks up why a worse outcome stays. This module imports nothing from flota."""

import re
import tomllib
from pathlib import Path

REASONS = tomllib.loads(Path(__file__).with_name("reasons.toml").read_text())


def reason_for(subject: str, release: str, history: str, measure: str, increase: float) -> str:
    """Return the first reason that covers this increase of a measure, or ""."""
    for entry in REASONS.get(subject, ()):
        applies = release in entry["releases"] and re.search(entry["histories"], history)
        if applies and increase <= entry["at_most"].get(measure, 0):
            return entry["reason"]
    return ""
