"""Refuses `network_mode: service:…` for a service that was not deployed with it before. Pure.

Earlier releases ignored the key, and stacks that they deployed must remain deployable.
"""

import re
from collections.abc import Sequence

from flota.rpc.errors import FailedPrecondition
from flota.specs.networks.shared_mode import LABEL, REMEDY, consequence
from flota.stacks.model import Stack, StackState
from flota.stacks.records import CONVERGED, unpack
from flota.v1.following_pb2 import FollowedStack
from flota.v1.stack_pb2 import StoredRevision

# The warning that clients of release 0.3.0 store with a revision. It names five services at most.
_FORMER_WARNING = re.compile(r"network_mode \((.*?)( and \d+ more)?\) is ignored")
_VALUE = re.compile(r"""network_mode["']?:\s*["']?(\S*)""")
_OTHER_MODE = re.compile("host|bridge|service:|container:")


def check(stack: Stack, state: StackState, past: Sequence[StoredRevision]) -> None:
    """Raise FailedPrecondition if a service newly sets the network mode. `past` is sorted newest first. Slow."""
    for spec in stack.services:
        name, mode = spec.annotations.name, spec.annotations.labels.get(LABEL)
        stored = state.services.get(name)
        if mode and (stored is None or not (LABEL in stored.spec.annotations.labels or _had_key(name, past))):
            raise FailedPrecondition(f"service {name}: {consequence(mode)}; {REMEDY}")


def may_lose_networks(stored: StoredRevision, followed: FollowedStack | None) -> list[str]:
    """Return the services whose `network_mode` release 0.3.0 ignored in this revision, if it may be `none`. Slow."""
    revision = unpack(stored.content)
    if revision is None:
        return []
    # A deploy that changes nothing renews only the revision's source, or the warnings of a followed stack.
    warnings = followed.status.warnings if followed is not None else revision.warnings
    warning = next(filter(None, map(_FORMER_WARNING.match, warnings)), None)
    if warning is None:
        return []
    # The warning lacks the value. Only a deploy from files stores its source, which may include others.
    source = stored.compose.text
    is_complete = bool(source) and "include" not in source and "extends" not in source
    if is_complete and all(map(_OTHER_MODE.match, _VALUE.findall(source))):
        return []
    if warning[2]:
        return [spec.annotations.name for spec in revision.services]
    return [f"{revision.stack}_{key}" for key in warning[1].split(", ")]


def _had_key(name: str, past: Sequence[StoredRevision]) -> bool:
    """Whether the service's last complete deploy may have set `network_mode`.

    Docker and release 0.2.0 do not record whether it was set.
    """
    stored = next((one for one in past if one.outcome in ("", CONVERGED) and not one.incomplete), None)
    stored = stored or next(iter(past), None)
    if stored is None or (revision := unpack(stored.content)) is None:
        return True
    if found := next(filter(None, map(_FORMER_WARNING.match, revision.warnings)), None):
        return bool(found[2]) or name.removeprefix(f"{revision.stack}_") in found[1].split(", ")
    if any(spec.annotations.name == name and LABEL in spec.annotations.labels for spec in revision.services):
        return True
    return not (revision.lists_warnings or revision.warnings or stored.HasField("compose"))
