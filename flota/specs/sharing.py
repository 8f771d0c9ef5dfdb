"""The label with which an admin shares an object with other stacks, and what a deploy keeps of it. Pure."""

import json
from collections.abc import Mapping, MutableMapping, Set

from flota.model.command_lines import shell_words
from flota.specs.findings import Finding
from flota.specs.ownership import SHARED
from flota.v1.specs_pb2 import ServiceSpec

# The key in Service.as_given. Releases before 0.10.0 do not write it.
RECORD_KEY = "shared"


def shared_with(labels: Mapping[str, str]) -> frozenset[str]:
    """Return the stacks that the label names. `*` stands for all."""
    return frozenset(filter(None, map(str.strip, labels.get(SHARED, "").split(","))))


def recorded_sharing(as_given: bytes) -> frozenset[str] | None:
    """Return the stacks with which the file of the last `docker stack deploy` shared a service, if that is recorded."""
    try:
        return frozenset(map(str, json.loads(as_given)[RECORD_KEY]))
    except (ValueError, RecursionError, KeyError, TypeError):
        # Any client of the control API can write this field.
        return None


def keep_sharing(labels: MutableMapping[str, str], stored: Mapping[str, str], declared: Set[str]) -> bool:
    """Add the stacks that were added to the labels `stored` by hand to `labels`. Returns whether that changed them.

    `declared` are the stacks that the previous deploy's files named.
    """
    present = shared_with(stored)
    wanted = shared_with(labels) | (present - declared)
    if wanted == shared_with(labels):
        return False
    is_unchanged = wanted == present or "*" in present - declared
    labels[SHARED] = stored[SHARED] if is_unchanged else ",".join(sorted(wanted))
    return True


def kept_sharing(spec: ServiceSpec) -> Finding:
    """Return the finding for a service whose label `keep_sharing` has changed."""
    text = f"it stays shared with {spec.annotations.labels[SHARED]}, although the file does not say so"
    return Finding(
        text, remedy=f"to end that: flota service update --label-rm {SHARED} {shell_words(spec.annotations.name)}"
    )
