"""Parses untrusted JSON: manifests, configurations, answers of registries."""

import json
from typing import Any


def from_json(data: bytes | str) -> Any:
    """Parse JSON. Raises ValueError, also for a document that is nested too deeply."""
    try:
        return json.loads(data)
    except RecursionError:
        raise ValueError("lists or objects are nested too deeply") from None
