"""Compiles all mutants of a module into it, behind a switch.

The switch also records which mutants a test reaches, so only the tests that can notice a mutant need to run against it.
"""

import ast
import sys
from collections.abc import Sequence
from importlib.machinery import PathFinder, SourceFileLoader
from pathlib import Path

from tests.mutation.mutants import Kind, Mutant, span_of


class Switch:
    """Decides which of `mutants` is active, in the modules that are imported after `install`."""

    def __init__(self, mutants: Sequence[Mutant]) -> None:
        self.mutants = mutants
        self.active: int | None = None
        # The indexes of the mutants whose code has run. A condition must also have had the opposite value.
        self.reached: set[int] = set()
        self._files = {mutant.file.resolve(): mutant.file for mutant in mutants}

    def install(self) -> None:
        sys.meta_path.insert(0, self)

    def evaluate(self, index: int, value: object) -> object:
        forced = self.mutants[index].replacement == "True"
        return forced if bool(value) != forced and self.is_active(index) else value

    def is_active(self, index: int) -> bool:
        self.reached.add(index)
        return index == self.active

    def find_spec(self, name, path, target=None):
        spec = PathFinder.find_spec(name, path)
        file = spec and spec.origin and self._files.get(Path(spec.origin).resolve())
        if not file:
            return None
        spec.loader = _Loader(name, spec.origin, self, file)
        return spec


def _expression(source: str) -> ast.expr:
    return ast.parse(source, mode="eval").body


def _switched(node, index: int, mutant: Mutant):
    if mutant.kind is Kind.CONDITION:
        return ast.Call(_expression("__switch__.evaluate"), [ast.Constant(index), node], [])
    is_active = _expression(f"__switch__.is_active({index})")
    if mutant.kind is Kind.STATEMENT:
        return ast.If(is_active, [ast.Pass()], [node])
    return ast.IfExp(is_active, _expression(mutant.replacement), node)


class _Loader(SourceFileLoader, ast.NodeTransformer):
    """Passes the mutants' code through the switch. It neither reads nor writes cached bytecode."""

    def __init__(self, name: str, path: str, switch: Switch, file: Path) -> None:
        super().__init__(name, path)
        self._switch = switch
        self._mutants = [(index, mutant) for index, mutant in enumerate(switch.mutants) if mutant.file == file]

    def visit(self, node):
        self.generic_visit(node)
        for index, mutant in self._mutants:
            # A call has the same span as the statement that consists of it.
            node_type = ast.stmt if mutant.kind is Kind.STATEMENT else ast.expr
            if isinstance(node, node_type) and span_of(node) == mutant.span:
                node = ast.copy_location(_switched(node, index, mutant), node)
        return node

    def exec_module(self, module) -> None:
        module.__switch__ = self._switch
        tree = ast.fix_missing_locations(self.visit(ast.parse(self.get_source(self.name))))
        exec(compile(tree, self.path, "exec"), vars(module))
