"""Collects the codes and rules of all modules in rules/."""

from importlib import import_module
from pkgutil import iter_modules

from flota.manager.problems import rules
from flota.manager.problems.model import Code, NodeRule, ServiceRule, SwarmRule
from flota.manager.problems.rules import node_conditions

_MODULES = [import_module(f"{rules.__name__}.{found.name}") for found in iter_modules(rules.__path__)]


def _defined[T](kind: type[T]) -> list[T]:
    """Return all values of this type in the rule modules. A value that several modules import is listed once."""
    values = (value for module in _MODULES for value in vars(module).values())
    return list(dict.fromkeys(value for value in values if isinstance(value, kind)))


ALL_CODES = [*_defined(Code), *node_conditions.CODES]
CODES = {code.name: code for code in ALL_CODES}
SERVICE_RULES, NODE_RULES, SWARM_RULES = _defined(ServiceRule), _defined(NodeRule), _defined(SwarmRule)
