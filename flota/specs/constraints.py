"""The constraint language: `node.labels.zone==east`, `node.role != manager`, `node.ip==10.0.0.0/8`.

Parses expressions and decides whether a node satisfies them. The scheduler, the global orchestrators, the enforcer and
the control API all use this module, so they always agree.

The semantics follow SwarmKit's manager/constraint. An unknown key, or a node that has not reported its description,
never matches. A missing label counts as empty. Values are compared case-insensitively, without wildcards.

A reserved node accepts only global services and services that name its reservation: `node.reserved-for==db`.
"""

import ipaddress
import re
from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache

from flota.specs.errors import SpecError
from flota.specs.images.platforms import normal_architecture, platform_fits
from flota.specs.task_states import template_slot
from flota.v1.objects_pb2 import Node, Task
from flota.v1.specs_pb2 import ServiceSpec, TaskSpec
from flota.v1.types_pb2 import NodeRole

_KEY = re.compile(r"[a-z_][a-z0-9\-_.]+", re.IGNORECASE)
_VALUE = re.compile(r"[a-z0-9:\-_\s.*()?+\[\]\\^$|/]+", re.IGNORECASE)
_NODE_LABEL = "node.labels."
_ENGINE_LABEL = "engine.labels."
_SERVICE = "service."
FORMS = "KEY==VALUE or KEY!=VALUE"
RESERVED_FOR = "node.reserved-for"
_SAME, _OTHER = "same-node", "other-node"
KEYS = (
    "node.id", "node.hostname", "node.ip", "node.role", "node.platform.os", "node.platform.arch",
    RESERVED_FOR, "node.labels.KEY", "engine.labels.KEY", "service.NAME",
)  # fmt: skip


class ConstraintError(SpecError):
    """An invalid constraint. The message quotes it and says what is allowed, and `path` names the invalid part."""

    def __init__(self, part: str, expression: str, reason: str, value: str = "", allowed: str = "") -> None:
        """`part` is "key", "operator", "value", or "place" for the value of a `service.NAME` constraint."""
        super().__init__(
            part, f"constraint {expression!r}{reason}", value or expression, allowed or reason.removeprefix(": ")
        )


@dataclass(frozen=True, slots=True)
class Constraint:
    """One expression: `key` equals (or, `negated`, does not equal) `value`."""

    key: str
    value: str
    negated: bool

    def __str__(self) -> str:
        return f"{self.key}{'!=' if self.negated else '=='}{self.value}"


def split(expression: str) -> tuple[str, str, str]:
    """Return the key, the operator and the value as they are written. The last two are empty without an operator."""
    return expression.partition("==" if "==" in expression else "!=")


def parse(expression: str) -> Constraint:
    """Parse one expression. Raises ConstraintError."""
    key, operator, value = split(expression)
    if not operator:
        allowed = f"{FORMS} is needed, such as node.role==manager"
        raise ConstraintError("operator", expression, f" has no operator; write {FORMS}", allowed=allowed)
    key, value = key.strip(), value.strip()
    if not _KEY.fullmatch(key):
        raise ConstraintError(
            "key",
            expression,
            f": {key!r} is not a key; allowed are letters, digits, '-', '_' and '.', "
            "at least two of them, beginning with a letter or '_'",
        )
    if not _VALUE.fullmatch(value):
        raise ConstraintError(
            "value",
            expression,
            rf": {value!r} is not a value; allowed are letters, digits, spaces and :-_.*()?+[]\^$|/",
        )
    if key.lower().startswith(_SERVICE) and value.lower() not in (_SAME, _OTHER):
        reason = f": {value!r} is no place; allowed are {_SAME} and {_OTHER}"
        raise ConstraintError("place", expression, reason, value)
    return Constraint(key, value, operator == "!=")


def parse_all(expressions: Iterable[str]) -> tuple[Constraint, ...]:
    """Parse all expressions. Raises ConstraintError for the first invalid one."""
    return tuple(parse(expression) for expression in expressions)


def names_a_node(expressions: Iterable[str]) -> bool:
    """Whether the constraints allow only one node, whichever nodes join or are relabelled."""
    return any(one.key.lower() in ("node.id", "node.hostname") and not one.negated for one in parse_all(expressions))


def _same_address(value: str, address: str) -> bool:
    try:
        return ipaddress.ip_address(address) in ipaddress.ip_network(value, strict=False)
    except ValueError:
        return False


def _actual(key: str, node: Node) -> str | None:
    """The node's value for `key`, or None for an unknown key."""
    word = key.lower()
    if word == "node.id":
        return node.id
    if word == "node.hostname":
        return node.description.hostname
    if word == "node.role":
        return "manager" if node.role == NodeRole.NODE_ROLE_MANAGER else "worker"
    if word == "node.platform.os":
        return node.description.platform.os
    if word == "node.platform.arch":
        return normal_architecture(node.description.platform.architecture)
    if word == RESERVED_FOR:
        return node.spec.reserved_for
    if word.startswith(_NODE_LABEL):
        return node.spec.annotations.labels.get(key[len(_NODE_LABEL) :], "")
    if word.startswith(_ENGINE_LABEL):
        return node.description.engine.labels.get(key[len(_ENGINE_LABEL) :], "")
    return None


def holds(constraint: Constraint, node: Node) -> bool:
    """Whether `node` fulfils one constraint. Affinities to other services are not checked here."""
    if constraint.key.lower().startswith(_SERVICE):
        return True
    if constraint.key.lower() == "node.ip":
        return _same_address(constraint.value, node.status.address) != constraint.negated
    actual = _actual(constraint.key, node)
    if actual is None:
        return False
    value = constraint.value
    if constraint.key.lower() == "node.platform.arch":
        value = normal_architecture(value)
    return (actual.casefold() == value.casefold()) != constraint.negated


@dataclass(frozen=True, slots=True)
class Affinity:
    """Requires a node with a task of `service` if `same` is true, and a node without such a task otherwise."""

    service: str
    same: bool

    @property
    def in_words(self) -> str:
        return f"{'beside' if self.same else 'apart from'} {self.service}"


def affinities_of(expressions: Iterable[str]) -> tuple[Affinity, ...]:
    """Return the affinities to other services among the expressions; none if any expression is invalid."""
    return tuple(
        Affinity(constraint.key[len(_SERVICE) :], (constraint.value.lower() == _SAME) != constraint.negated)
        for constraint in _cached(tuple(expressions)) or ()
        if constraint.key.lower().startswith(_SERVICE)
    )


def matches(constraints: Iterable[Constraint], node: Node) -> bool:
    """Whether `node` satisfies all constraints."""
    return all(holds(constraint, node) for constraint in constraints)


@lru_cache(maxsize=4096)
def _cached(expressions: tuple[str, ...]) -> tuple[Constraint, ...] | None:
    try:
        return parse_all(expressions)
    except ConstraintError:
        return None


def node_fits(expressions: Iterable[str], node: Node) -> bool:
    """Whether `node` fulfils the expressions of a stored spec; invalid ones match no node."""
    constraints = _cached(tuple(expressions))
    return constraints is not None and matches(constraints, node)


def reservations_named(expressions: Iterable[str]) -> set[str]:
    """The names of the reservations that the expressions ask for, in lower case."""
    constraints = _cached(tuple(expressions)) or ()
    return {one.value.casefold() for one in constraints if one.key.lower() == RESERVED_FOR and not one.negated}


def is_admitted(expressions: Iterable[str], node: Node, *, is_global: bool = False) -> bool:
    """Whether the node's reservation, if it has one, admits a service with these constraints."""
    name = node.spec.reserved_for
    return not name or is_global or name.casefold() in reservations_named(expressions)


def constraints_hold(task: Task, node: Node) -> bool:
    """Whether the task's constraints and the node's reservation let the task stay on the node."""
    return _admits(task.spec, node, despite_reservation=not template_slot(task))


def placement_selects(owner: ServiceSpec | Task, node: Node, *, despite_reservation: bool = False) -> bool:
    """Whether the user has chosen the node, by platforms, constraints and the node's reservation.

    A selected node gets a task of a global service, and may keep the service's data and images. Whether a task could
    start there is a question for manager/eligibility/eligibility.py.
    """
    if isinstance(owner, ServiceSpec):
        spec, is_global = owner.task, owner.HasField("global") or owner.HasField("global_job")
    else:
        spec, is_global = owner.spec, not template_slot(owner)
    platforms = [(platform.os, platform.architecture) for platform in spec.placement.platforms]
    return platform_fits(platforms, node) and _admits(spec, node, despite_reservation=is_global or despite_reservation)


def _admits(spec: TaskSpec, node: Node, *, despite_reservation: bool) -> bool:
    expressions = spec.placement.constraints
    return node_fits(expressions, node) and is_admitted(expressions, node, is_global=despite_reservation)
