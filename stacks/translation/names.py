"""Names and labels of a stack's objects, by Docker's conventions."""

from collections.abc import Mapping

from flota.specs.access.ownership import STACK
from flota.specs.errors import BadValue
from flota.specs.stacks.stack_names import MAX_LENGTH, is_stack_name
from flota.stacks.compose.tree import SourceLocation
from flota.stacks.compose.value_warnings import note

NAMESPACE = STACK
# The logical clock of `depends_on.restart` (stacks/plan.py). It is a label of containers, so a change replaces them.
RESTARTS = "flota.stack.restarts"
IMAGE = "com.docker.stack.image"
# A service's label: the names of other stacks' services that it did not get as aliases, joined by commas.
WITHHELD_NAMES = "flota.stack.withheld-names"


def check_stack_name(name: str) -> str:
    """`name`, if it is valid as a prefix of service names. Raises BadValue."""
    if not is_stack_name(name):
        raise BadValue(
            name,
            f"letters, digits, '-' and '_' are needed, at most {MAX_LENGTH}, "
            "beginning and ending with a letter or digit",
        )
    return name


def scoped(stack: str, name: str) -> str:
    """Return a name prefixed with its stack: STACK_name."""
    return f"{stack}_{name}"


def object_name(stack: str, name: str, entry: Mapping[str, object], location: SourceLocation) -> str:
    """The name of a network, volume, secret or config in the cluster."""
    own = entry.get("name")
    if own == "":
        note(location, "name: is empty, so the default name is used")
    return str(own or (name if entry.get("external") else scoped(stack, name)))


def labels(stack: str, own: Mapping[str, str] | None) -> dict[str, str]:
    """An object's own labels, and the one that names its stack."""
    return {**(own or {}), NAMESPACE: stack}
