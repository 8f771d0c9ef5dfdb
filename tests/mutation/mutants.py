"""Finds the mutants of a module, and compiles them all into it behind a switch.

A mutant makes a condition always true or always false, or drops one operand of its `and` or `or`. The switch also
records which mutants would have changed a value, so only the tests that can notice a mutant need to run against it.
"""

import ast
import sys
from collections.abc import Iterator, Sequence
from importlib.machinery import PathFinder, SourceFileLoader
from pathlib import Path
from typing import NamedTuple


class Mutant(NamedTuple):
    file: Path
    span: tuple[int, int, int, int]
    condition: str
    value: bool

    def __str__(self) -> str:
        return f"{self.file}:{self.span[0]}: `{self.condition}` is always {self.value}"


def _span(node: ast.expr) -> tuple[int, int, int, int]:
    return node.lineno, node.col_offset, node.end_lineno, node.end_col_offset


def _conditions(function: ast.FunctionDef | ast.AsyncFunctionDef) -> Iterator[ast.expr]:
    is_predicate = isinstance(function.returns, ast.Name) and function.returns.id == "bool"
    for node in ast.walk(function):
        if isinstance(node, ast.If | ast.IfExp):
            yield node.test
        elif isinstance(node, ast.comprehension):
            yield from node.ifs
        elif is_predicate and isinstance(node, ast.Return) and not isinstance(node.value, ast.Constant | None):
            yield node.value


def _operands(condition: ast.expr) -> Iterator[tuple[ast.expr, bool]]:
    """Yield each operand of `and` and `or`, with the value that drops it."""
    if isinstance(condition, ast.UnaryOp):
        yield from _operands(condition.operand)
    elif isinstance(condition, ast.BoolOp):
        for operand in condition.values:
            yield operand, isinstance(condition.op, ast.And)
            yield from _operands(operand)


def mutants_of(file: Path) -> list[Mutant]:
    mutants = set()
    for function in ast.walk(ast.parse(file.read_text())):
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            for condition in _conditions(function):
                for node, value in ((condition, True), (condition, False), *_operands(condition)):
                    mutants.add(Mutant(file, _span(node), ast.unparse(node), value))
    return sorted(mutants)


class Switch:
    """Decides which of `mutants` is active, in the modules that are imported after `install`."""

    def __init__(self, mutants: Sequence[Mutant]) -> None:
        self.mutants = mutants
        self.active: int | None = None
        # The indexes of the mutants whose condition has had the opposite value.
        self.reached: set[int] = set()
        self._files = {mutant.file.resolve(): mutant.file for mutant in mutants}

    def install(self) -> None:
        sys.meta_path.insert(0, self)

    def evaluate(self, index: int, value: object) -> object:
        forced = self.mutants[index].value
        if bool(value) != forced:
            self.reached.add(index)
        return forced if index == self.active else value

    def find_spec(self, name, path, target=None):
        spec = PathFinder.find_spec(name, path)
        file = spec and spec.origin and self._files.get(Path(spec.origin).resolve())
        if not file:
            return None
        spec.loader = _Loader(name, spec.origin, self, file)
        return spec


class _Loader(SourceFileLoader, ast.NodeTransformer):
    """Passes the mutants' conditions through the switch. It neither reads nor writes cached bytecode."""

    def __init__(self, name: str, path: str, switch: Switch, file: Path) -> None:
        super().__init__(name, path)
        self._switch = switch
        self._spans = [(index, mutant.span) for index, mutant in enumerate(switch.mutants) if mutant.file == file]

    def visit(self, node):
        self.generic_visit(node)
        for index, span in self._spans:
            if isinstance(node, ast.expr) and _span(node) == span:
                call = ast.Call(ast.Name("__mutant__", ast.Load()), [ast.Constant(index), node], [])
                node = ast.copy_location(call, node)
        return node

    def exec_module(self, module) -> None:
        module.__mutant__ = self._switch.evaluate
        tree = ast.fix_missing_locations(self.visit(ast.parse(self.get_source(self.name))))
        exec(compile(tree, self.path, "exec"), vars(module))
