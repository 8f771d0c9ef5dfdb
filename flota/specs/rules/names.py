"""Validation of names, labels, addresses and durations.

Service, secret and config names follow SwarmKit (manager/controlapi). Network and volume names follow Docker.
"""

import ipaddress
import re
from collections.abc import Iterable, Mapping

from google.protobuf.duration_pb2 import Duration

from flota.specs.errors import SpecError, within
from flota.v1.specs_pb2 import LostAfter
from flota.v1.types_pb2 import Annotations

_SERVICE = re.compile(r"[a-zA-Z0-9](?:[a-zA-Z0-9_-]*[a-zA-Z0-9])?")
_OBJECT = re.compile(r"[a-zA-Z0-9](?:[a-zA-Z0-9_.-]*[a-zA-Z0-9])?")
_NETWORK = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]*")
_ALIAS = re.compile(r"[a-zA-Z0-9](?:[a-zA-Z0-9_-]*[a-zA-Z0-9])?(?:\.[a-zA-Z0-9](?:[a-zA-Z0-9_-]*[a-zA-Z0-9])?)*")
_LABEL_BYTES = 64 << 10
# The maximum of protobuf's Duration (10,000 years).
_LONGEST = 315_576_000_000


def check_service_name(name: str) -> None:
    """Require a DNS label, so that the service's name resolves. Underscores are allowed, because stacks use them."""
    _check(
        "service name", name, _SERVICE, 63,
        "letters, digits, '-' and '_', beginning and ending with a letter or digit",
    )  # fmt: skip


def check_object_name(word: str, name: str) -> None:
    """The name of a secret, config or quorum."""
    _check(
        f"{word} name", name, _OBJECT, 64,
        "letters, digits, '-', '_' and '.', beginning and ending with a letter or digit",
    )  # fmt: skip


def check_template_driver(word: str, driver: str) -> None:
    """The template driver of a secret or config; empty = no templates."""
    if driver not in ("", "golang"):
        raise SpecError.of("", f"template driver of a {word}", driver, "golang, or none, is allowed")


def check_network_name(name: str) -> None:
    _check("network name", name, _NETWORK, 64, "letters, digits, '-', '_' and '.', beginning with a letter or digit")


def check_alias(alias: str) -> None:
    """An additional DNS name of a task, besides its service's."""
    _check("alias", alias, _ALIAS, 253, "DNS labels of letters, digits, '-' and '_', joined by dots")


def _check(field: str, value: str, syntax: re.Pattern[str], longest: int, allowed: str) -> None:
    if not value:
        raise SpecError("", f"{field} is empty: it must have 1 to {longest} characters ({allowed})")
    if len(value) > longest:
        raise SpecError.of("", field, value, f"it has {len(value)} characters, at most {longest} are allowed")
    if not syntax.fullmatch(value):
        raise SpecError.of("", field, value, f"allowed are {allowed}")


def check_labels(field: str, labels: Mapping[str, str]) -> None:
    """Check that keys are non-empty and printable, and that the total size is within the limit."""
    for key in labels:
        if not key or not key.isprintable():
            raise SpecError.of((key,), f"{field} key", key, "it must not be empty, nor contain control characters")
    size = sum(len(key) + len(value) for key, value in labels.items())
    if size > _LABEL_BYTES:
        raise SpecError("", f"{field}s have {size:,} characters together, at most {_LABEL_BYTES:,} are allowed")


def check_annotations(annotations: Annotations) -> None:
    """Validate an object's labels. Its name is validated separately, by rules that depend on its kind."""
    with within("annotations", "labels"):
        check_labels("label", annotations.labels)


def check_duration(path: str, field: str, duration: Duration) -> None:
    """Check that a duration is not negative and fits protobuf's range."""
    total = duration.seconds + duration.nanos / 1e9
    if total < 0 or duration.seconds < 0 or not 0 <= duration.nanos < 1_000_000_000:
        raise SpecError.of(path, field, f"{total:g}s", "a duration of zero or more is needed")
    if duration.seconds > _LONGEST:
        raise SpecError.of(path, field, f"{total:g}s", f"at most {_LONGEST} seconds are allowed")


def check_lost_after(lost_after: LostAfter) -> None:
    """Check that at most one of `duration` and `never` is set."""
    check_duration("lost_after", "lost after", lost_after.duration)
    if lost_after.never and lost_after.HasField("duration"):
        raise SpecError.of("lost_after", "lost after", "never", "either a duration or never is needed, not both")


def check_unique(path: str, field: str, values: Iterable[str]) -> None:
    """Check that no value occurs twice in the repeated field `path`."""
    seen: set[str] = set()
    for index, value in enumerate(values):
        if value in seen:
            raise SpecError.of((path, index), field, value, "it is given twice")
        seen.add(value)


def is_address(text: str) -> bool:
    """Whether the text is an IPv4 or IPv6 address."""
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True
