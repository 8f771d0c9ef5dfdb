"""Finds the exceptions in a node's log."""

import json
from datetime import datetime


def exceptions(log):
    """The Unix time (None if the line has none) and a summary of each logged exception and internal error."""
    for line in log.splitlines():
        entry = _entry(line)
        at = datetime.fromisoformat(entry["timestamp"]).timestamp() if "timestamp" in entry else None
        if isinstance(entry.get("exception"), list) and entry["exception"]:
            yield at, f"{entry.get('event')}: {_summary(entry['exception'][0])}"
        elif "Traceback (most recent call last)" in line or "internal error" in line:
            yield at, line if len(line) <= 300 else f"{line[:150]} … {line[-150:]}"


def _entry(line):
    try:
        entry = json.loads(line)
    except ValueError:
        return {}
    return entry if isinstance(entry, dict) else {}


def _summary(exception):
    place = "".join(f" at {frame['filename']}:{frame['lineno']}" for frame in exception["frames"][-1:])
    return f"{exception['exc_type']}: {exception['exc_value'][:150]}{place}"
