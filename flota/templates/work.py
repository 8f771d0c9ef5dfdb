"""Estimates the work of templates without their data, which differs from task to task. Pure.

The estimate takes every branch, and follows a size in place of each value: an upper bound of a number, or of the length
of a text or list. A condition therefore cannot hide a long loop.
"""

import re
from collections.abc import Iterable, Mapping, Sequence

from flota.templates.parser import Branch, Call, Dot, Field, Literal, Method, Pipeline, Text, Variable

# The assumed size of a value that is not known yet, such as a node's label or a secret.
_UNKNOWN = 64
_CHARACTERS_PER_STEP = 32
_WIDTH = re.compile(r"\d{1,4}")
_SELECTING = ("and", "or", "index", "slice", "truncate", "len")


class TooMuchWork(Exception):
    """The templates can take more steps than allowed."""


class Work:
    """Counts the steps of several templates, up to `limit`. `labels` are those of the service."""

    def __init__(self, limit: int, labels: Mapping[str, str]) -> None:
        self._left = limit
        self._label_count = max(len(labels), _UNKNOWN)
        self._data_size = max(map(len, (*labels, *labels.values())), default=0) + self._label_count
        self._variables: dict[str, int] = {}

    def add(self, nodes: Iterable[object]) -> None:
        """Count a parsed template. Raises TooMuchWork."""
        self._variables = {"$": self._data_size}
        try:
            self._run(nodes, self._data_size)
        except RecursionError:
            raise TooMuchWork from None

    def _spend(self, characters: int = 0) -> None:
        self._left -= 1 + characters // _CHARACTERS_PER_STEP
        if self._left < 0:
            raise TooMuchWork

    def _run(self, nodes: Iterable[object], dot: int) -> None:
        for node in nodes:
            match node:
                case Text(text=text):
                    # Plain text is only copied.
                    self._spend(len(text) // _CHARACTERS_PER_STEP)
                case Branch(kind=kind, pipeline=pipeline, body=body, otherwise=otherwise):
                    size = self._size(pipeline, dot)
                    for _ in range(self._iterations(pipeline, size) if kind == "range" else 1):
                        self._spend()
                        self._run(body, dot if kind == "if" else size)
                    self._run(otherwise, dot)
                case _:
                    self._spend(self._size(node, dot))

    def _iterations(self, pipeline: Pipeline, size: int) -> int:
        match pipeline.commands:
            case (Field(names=(*_, "Labels")),):
                return self._label_count
        return size

    def _size(self, part: object, dot: int) -> int:
        self._spend()
        match part:
            case Literal(value=int(number)):
                return abs(number)
            case Literal(value=value):
                return len(str(value))
            case Dot():
                return dot
            case Variable(name=name):
                return self._variables.get(name, 0)
            case Field(base=base, names=names):
                size = self._size(base, dot)
                is_of_service = names[0] != "Node" and ("Labels" in names or len(names) == 1)
                return size if is_of_service else _UNKNOWN
            case Call():
                return self._result(part, dot, ())
            case Method(field=field, arguments=arguments):
                return sum(self._size(each, dot) for each in (field, *arguments))
            case Pipeline(commands=(first, *others), assigned=assigned):
                size = self._size(first, dot)
                for command in others:
                    size = self._result(command, dot, (size,)) if isinstance(command, Call) else size
                for name in assigned:
                    self._variables[name] = max(size, self._variables.get(name, 0))
                return size
        raise AssertionError(part)

    def _result(self, call: Call, dot: int, piped: Sequence[int]) -> int:
        sizes = [*(self._size(argument, dot) for argument in call.arguments), *piped]
        size = sum(sizes) + len(sizes)
        match call:
            case Call(name="printf", arguments=(Literal(value=str(form)), *_)):
                size = 2 * size + sum(map(int, _WIDTH.findall(form)))
            case Call(name="printf"):
                # The format is computed, so each argument can have the largest width.
                size = 2 * size + 10_000 * len(sizes)
            case Call(name="json" | "urlencode"):
                size *= 3
            case Call(name="join") if sizes:
                size += sizes[0] * sizes[-1]
            case Call(name="secret" | "config" | "env"):
                size = _UNKNOWN
            case Call(name=name) if name in _SELECTING:
                size = max(sizes, default=0)
        self._spend(size)
        return size
