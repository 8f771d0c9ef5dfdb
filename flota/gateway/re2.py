"""Regular expressions as Docker's filters of names have them (Go's RE2), in time proportional to pattern times text.
Python's `re` backtracks, so a malicious pattern could block it for ever. This is Thompson's NFA simulation: all states
at once, one character at a time. Pure.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

Test = Callable[[str], bool]
# Limits of states (each character of the text costs at most one step for each) and of nesting.
LARGEST, DEEPEST = 1000, 50
_SETS: dict[str, Test] = {
    "d": lambda one: "0" <= one <= "9",
    "w": lambda one: one == "_" or (one.isascii() and one.isalnum()),
    "s": lambda one: one in " \t\n\r\f",
}
_POSIX: dict[str, Test] = {
    "alnum": lambda one: one.isascii() and one.isalnum(),
    "alpha": lambda one: one.isascii() and one.isalpha(),
    "digit": _SETS["d"],
    "lower": lambda one: "a" <= one <= "z",
    "upper": lambda one: "A" <= one <= "Z",
    "space": lambda one: one in " \t\n\r\f\v",
    "word": _SETS["w"],
    "punct": lambda one: one.isascii() and one.isprintable() and not one.isalnum() and one != " ",
    "xdigit": lambda one: one in "0123456789abcdefABCDEF",
}
_CONTROL = {"n": "\n", "t": "\t", "r": "\r", "f": "\f", "v": "\v", "a": "\a"}


@dataclass
class _Step:
    """An NFA state: `test` consumes a character; without it none is consumed, and `at` restricts the position."""

    test: Test | None = None
    at: str = ""
    following: list[int] = field(default_factory=list)


class Pattern:
    """A compiled expression. Raises ValueError with an explanation when it is invalid or too large."""

    def __init__(self, text: str) -> None:
        if len(text) > LARGEST:
            raise ValueError(f"it is longer than {LARGEST} characters")
        self._any_case = text.startswith("(?i)")
        self._text = text.removeprefix("(?i)")
        self._position = self._depth = 0
        self._steps = [_Step()]
        self._start, end = self._choice()
        if self._position < len(self._text):
            raise ValueError("there is a ) too many")
        self._goal = self._add(_Step())
        self._steps[end].following.append(self._goal)

    def is_in(self, text: str) -> bool:
        """Whether a part of `text` matches."""
        states: set[int] = set()
        for position in range(len(text) + 1):
            states = self._reached(states | {self._start}, position == 0, position == len(text))
            if self._goal in states:
                return True
            if position < len(text):
                taking = (self._steps[one] for one in states)
                states = {to for one in taking if one.test and one.test(text[position]) for to in one.following}
        return False

    def _reached(self, states: set[int], is_start: bool, is_end: bool) -> set[int]:
        """These states and all that are reachable without consuming a character."""
        found, ahead = set(states), list(states)
        while ahead:
            step = self._steps[ahead.pop()]
            if step.test is not None or (step.at == "^" and not is_start) or (step.at == "$" and not is_end):
                continue
            ahead += [one for one in step.following if one not in found]
            found.update(step.following)
        return found

    # The parser. Each method returns the first and last state of its part.

    def _add(self, step: _Step) -> int:
        if len(self._steps) >= LARGEST:
            raise ValueError("it is too large")
        self._steps.append(step)
        return len(self._steps) - 1

    def _next(self) -> str:
        return self._text[self._position : self._position + 1]

    def _take(self) -> str:
        if self._position >= len(self._text):
            raise ValueError("it ends too early")
        self._position += 1
        return self._text[self._position - 1]

    def _choice(self) -> tuple[int, int]:
        start, end = self._add(_Step()), self._add(_Step())
        while True:
            first, last = self._sequence()
            self._steps[start].following.append(first)
            self._steps[last].following.append(end)
            if self._next() != "|":
                return start, end
            self._take()

    def _sequence(self) -> tuple[int, int]:
        start = end = self._add(_Step())
        while self._next() not in ("", "|", ")"):
            first, last = self._repeated()
            self._steps[end].following.append(first)
            end = last
        return start, end

    def _repeated(self) -> tuple[int, int]:
        begin = self._position
        part = self._one()
        after = self._position
        least, most = self._count()
        if (least, most) == (1, 1):
            return part
        behind = self._position
        start = end = self._add(_Step())
        leave = self._add(_Step())
        for number in range(max(least, most or 0, 1)):
            if number:
                # Repeat a part by parsing it again.
                self._position = begin
                part = self._one()
                assert self._position == after
            if number >= least:
                self._steps[end].following.append(leave)
            self._steps[end].following.append(part[0])
            end = part[1]
        if most is None:
            self._steps[end].following.append(part[0])
        if most != 0:
            self._steps[end].following.append(leave)
        self._position = behind
        return start, leave

    def _count(self) -> tuple[int, int | None]:
        """How often, at least and at most (None: any number)."""
        known: dict[str, tuple[int, int | None]] = {"*": (0, None), "+": (1, None), "?": (0, 1)}
        found = known.get(self._next())
        if found is not None:
            self._take()
        elif self._next() == "{":
            inside, closed, _ = self._text[self._position + 1 :].partition("}")
            least, comma, most = inside.partition(",")
            if not closed or not least.isdecimal() or not (most.isdecimal() or not most):
                return 1, 1
            found = int(least), int(most) if most else None if comma else int(least)
            if found[1] is not None and found[0] > found[1]:
                raise ValueError(f"{{{inside}}} is no range")
            self._position += len(inside) + 2
        else:
            return 1, 1
        if self._next() == "?":
            # A lazy quantifier: no difference when only the existence of a match counts.
            self._take()
        if self._next() and self._next() in "*+?":
            raise ValueError(f"{self._next()} repeats nothing")
        return found

    def _one(self) -> tuple[int, int]:
        match self._take():
            case "(":
                if self._text.startswith("?:", self._position):
                    self._position += 2
                elif self._next() == "?":
                    raise ValueError("of groups with ? only (?: is known, and (?i) at the beginning")
                self._depth += 1
                if self._depth > DEEPEST:
                    raise ValueError(f"more than {DEEPEST} groups are in each other")
                found = self._choice()
                if self._next() != ")":
                    raise ValueError("a ) is missing")
                self._take()
                self._depth -= 1
                return found
            case "^" | "$" as place:
                return self._single(_Step(at=place))
            case "*" | "+" | "?" as sign:
                raise ValueError(f"{sign} repeats nothing")
            case ".":
                return self._single(_Step(lambda one: one != "\n"))
            case "[":
                return self._single(_Step(self._cased(self._set())))
            case "\\":
                if self._next() in ("A", "z"):
                    return self._single(_Step(at="^" if self._take() == "A" else "$"))
                return self._single(_Step(self._cased(self._escaped())))
            case letter:
                return self._single(_Step(self._cased(_is(letter))))

    def _single(self, step: _Step) -> tuple[int, int]:
        start, end = self._add(step), self._add(_Step())
        step.following.append(end)
        return start, end

    def _cased(self, test: Test) -> Test:
        if not self._any_case:
            return test
        return lambda one: test(one.lower()) or test(one.upper())

    def _escaped(self) -> Test:
        letter = self._take()
        if letter.lower() in _SETS:
            known = _SETS[letter.lower()]
            return known if letter.islower() else lambda one: not known(one)
        if letter in _CONTROL:
            return _is(_CONTROL[letter])
        if letter.isalnum():
            raise ValueError(f"\\{letter} is not known")
        return _is(letter)

    def _set(self) -> Test:
        """A character class: the text between [ and ]."""
        other = self._next() == "^"
        self._position += other
        tests: list[Test] = []
        while self._next() != "]" or not tests:
            if self._text.startswith("[:", self._position):
                name, closed, _ = self._text[self._position + 2 :].partition(":]")
                if not closed or name not in _POSIX:
                    raise ValueError(f"there is no set [:{name[:20]}:]")
                tests.append(_POSIX[name])
                self._position += len(name) + 4
                continue
            first = self._take()
            if first == "\\":
                if self._next().isalnum():
                    tests.append(self._escaped())
                    continue
                first = self._take()
            if self._next() == "-" and self._text[self._position + 1 : self._position + 2] not in ("]", ""):
                self._take()
                last = self._take()
                last = self._take() if last == "\\" else last
                if last < first:
                    raise ValueError(f"{first}-{last} is no range")
                tests.append(_between(first, last))
            else:
                tests.append(_is(first))
        self._take()
        return lambda one: any(test(one) for test in tests) != other


def _is(letter: str) -> Test:
    return lambda one: one == letter


def _between(first: str, last: str) -> Test:
    return lambda one: first <= one <= last


def of_path(text: str) -> Pattern:
    """A glob for image names, as in Go's path.Match: * and ? do not match a slash. Raises ValueError."""
    made, position = "", 0
    while position < len(text):
        letter = text[position]
        position += 1
        if letter in "*?":
            made += "[^/]" + ("*" if letter == "*" else "")
        elif letter == "[":
            end = text.find("]", position + 1)
            if end < 0:
                raise ValueError("a ] is missing")
            made += text[position - 1 : end + 1]
            position = end + 1
        elif letter == "\\":
            if position == len(text):
                raise ValueError("it ends too early")
            made += _plain(text[position])
            position += 1
        else:
            made += _plain(letter)
    return Pattern(f"^(?:{made})$")


def _plain(letter: str) -> str:
    return letter if letter.isalnum() else f"\\{letter}"
