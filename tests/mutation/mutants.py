"""Finds the mutants of modules: small, realistic bugs.

Mutants that mypy would refuse, or that fail at every call, would only raise the score. So no definition of a variable
is dropped, and only arguments of one type are swapped. Log messages are left alone.
"""

import ast
from collections import defaultdict
from collections.abc import Iterable, Iterator
from enum import StrEnum, auto
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

_Function = ast.FunctionDef | ast.AsyncFunctionDef
_MOVED_BOUNDS = {ast.Lt: ast.LtE, ast.LtE: ast.Lt, ast.Gt: ast.GtE, ast.GtE: ast.Gt}


class Kind(StrEnum):
    CONDITION = auto()
    STATEMENT = auto()
    TERM = auto()
    BOUND = auto()
    ARGUMENTS = auto()


class Mutant(NamedTuple):
    file: Path
    span: tuple[int, int, int, int]
    kind: Kind
    original: str
    replacement: str

    def __str__(self) -> str:
        return f"{self.file}:{self.span[0]}: `{self.original}` becomes `{self.replacement}`"


def span_of(node: ast.expr | ast.stmt) -> tuple[int, int, int, int]:
    return node.lineno, node.col_offset, node.end_lineno, node.end_col_offset


def _code(parent: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes below `parent`, without nested functions, signatures, annotations and log messages."""
    for node in parent.body if isinstance(parent, _Function) else ast.iter_child_nodes(parent):
        is_logging = isinstance(node, ast.Expr) and ast.unparse(node).startswith(("_log.", "log."))
        if not (is_logging or isinstance(node, _Function) or node is getattr(parent, "annotation", None)):
            yield node
            yield from _code(node)


def _conditions(function: _Function) -> Iterator[ast.expr]:
    is_predicate = isinstance(function.returns, ast.Name) and function.returns.id == "bool"
    for node in _code(function):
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


def _is_droppable(node: ast.AST, function: _Function) -> bool:
    match node:
        case ast.Expr(ast.Call() | ast.Await() | ast.Yield() | ast.YieldFrom()) | ast.AugAssign() | ast.Delete():
            return True
        case ast.Assign([ast.Attribute() | ast.Subscript() | ast.Tuple([ast.Attribute(), *_])]):
            return function.name != "__init__"
    return False


def _swappable_positions(functions: Iterable[_Function]) -> dict[str, set[int]]:
    """For each function name, return the positions whose parameter has the type of the next one."""
    positions = defaultdict(list)
    for function in functions:
        # Only `self` and `cls` have no annotation.
        types = [ast.unparse(parameter.annotation) for parameter in function.args.args if parameter.annotation]
        positions[function.name].append({index for index, pair in enumerate(pairwise(types)) if len(set(pair)) == 1})
    return {name: set.intersection(*namesakes) for name, namesakes in positions.items()}


def _replacements(node: ast.AST, swappable: dict[str, set[int]]) -> Iterator[tuple[Kind, ast.expr]]:
    match node:
        case ast.BinOp(left, ast.Sub()):
            yield Kind.TERM, left
        case ast.BinOp(left, ast.Add() | ast.BitOr() | ast.BitAnd(), right):
            yield from ((Kind.TERM, term) for term in (left, right) if not isinstance(term, ast.Constant))
        case ast.Call(ast.Name("min" | "max"), [_, _, *_] as terms):
            yield from ((Kind.TERM, term) for term in terms if not isinstance(term, ast.Starred))
        case ast.Compare(left, operators, others):
            for index, operator in enumerate(operators):
                if moved := _MOVED_BOUNDS.get(type(operator)):
                    yield Kind.BOUND, ast.Compare(left, [*operators[:index], moved(), *operators[index + 1 :]], others)
        case ast.Call(ast.Name(name) | ast.Attribute(_, name), arguments):
            for index in swappable.get(name, ()):
                swapped = [*arguments[:index], *reversed(arguments[index : index + 2]), *arguments[index + 2 :]]
                yield Kind.ARGUMENTS, ast.Call(node.func, swapped, node.keywords)


def _changes(function: _Function, swappable: dict[str, set[int]]) -> Iterator[tuple[ast.AST, Kind, str]]:
    for condition in _conditions(function):
        for node, value in ((condition, True), (condition, False), *_operands(condition)):
            yield node, Kind.CONDITION, str(value)
    for node in _code(function):
        if _is_droppable(node, function):
            yield node, Kind.STATEMENT, "pass"
        for kind, replacement in _replacements(node, swappable):
            yield node, kind, ast.unparse(replacement)


def mutants_of(files: Iterable[Path]) -> list[Mutant]:
    """Return the mutants of the files. Arguments are swapped in calls of the functions that these files define."""
    functions = {
        node: file for file in files for node in ast.walk(ast.parse(file.read_text())) if isinstance(node, _Function)
    }
    swappable = _swappable_positions(functions)
    mutants = {
        Mutant(file, span_of(node), kind, ast.unparse(node), replacement)
        for function, file in functions.items()
        for node, kind, replacement in _changes(function, swappable)
    }
    return sorted(mutant for mutant in mutants if mutant.replacement != mutant.original)
