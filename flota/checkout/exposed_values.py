"""Finds the confidential values that interpolation has copied into a spec, where viewers can read them. Pure."""

import re
from collections.abc import Iterator, Mapping
from typing import Any

from google.protobuf.json_format import MessageToDict

from flota.stacks.errors import one_line
from flota.stacks.hidden_values import hide_values
from flota.stacks.model import Stack
from flota.stacks.unapplied import LABEL
from flota.v1.stack_pb2 import StackSpec

# A shorter value, such as a port or `true`, is in most specs by chance.
_MIN_LENGTH = 6
# The labels whose values flota hides in its own routes. Each has a replacement that viewers cannot read.
_CREDENTIAL_LABEL = re.compile(
    r"traefik\.http\.middlewares\.[^.]+\.((basic|digest)auth\.users|headers\.customrequestheaders\..+)", re.IGNORECASE
)


def exposed_credentials(stack: Stack, values: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield an entry of `Stack.unapplied` for each of Traefik's labels for credentials that has one of the values."""
    for spec in stack.services:
        service, labels = spec.annotations.name, (*spec.annotations.labels.items(), *spec.task.container.labels.items())
        for label, text in labels:
            if _CREDENTIAL_LABEL.fullmatch(label):
                names = sorted(name for name, value in values.items() if len(value) >= _MIN_LENGTH and value in text)
                if names:
                    exposure = f"viewers can read the value of {names[0]} in the label {label} of service {service}"
                    yield one_line(f"{LABEL} {service} {label}"), one_line(exposure)


def exposed_values(stack: Stack, values: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning for each variable whose value viewers see in a service. No warning quotes a value."""
    searched = {name: value for name, value in values.items() if len(value) >= _MIN_LENGTH}
    if not searched:
        return
    shown = StackSpec(services=stack.services)
    hide_values(shown, may_change=lambda stack: False)
    texts = {f"service {spec.annotations.name}": "\0".join(_strings(MessageToDict(spec))) for spec in shown.services}
    for name, value in sorted(searched.items()):
        if places := [place for place, text in texts.items() if value in text]:
            yield (
                f"the value of {name} from --env-secret is in clear text in {', '.join(places)}, where viewers can "
                f"read it: use a secret with `environment: {name}`"
            )


def _strings(tree: Any) -> Iterator[str]:
    if isinstance(tree, str):
        yield tree
    elif isinstance(tree, dict | list):
        for child in tree.values() if isinstance(tree, dict) else tree:
            yield from _strings(child)
