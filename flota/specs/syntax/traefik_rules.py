"""Parses the rule of a Traefik router into alternatives, each a list of conditions. Pure.

Both syntaxes are read, that of Traefik 3 and that of Traefik 2 (several values, `Headers`, `{name:pattern}`).
"""

import ipaddress
import json
import re
from collections import deque
from typing import NamedTuple

from flota.specs.errors import BadValue
from flota.specs.routing.route_order import normal_escapes
from flota.specs.routing.route_patterns import literal
from flota.v1.routes_pb2 import RouteCondition

MAX_ALTERNATIVES = 100
_LONGEST, _DEEPEST = 16384, 30
_TOKEN = re.compile(r'\s*(?:(&&|\|\||[!(),])|`([^`]*)`|("(?:[^"\\]|\\.)*")|([A-Za-z]+))\s*')
# A variable in Traefik 2's patterns. A repetition such as {2,3} is not a variable.
_VARIABLE = re.compile(r"\{[A-Za-z_]\w*(?::((?:[^{}]|\{[^{}]*\})*))?\}")
_WITH_NAME = {
    "header": RouteCondition.KIND_HEADER, "headers": RouteCondition.KIND_HEADER,
    "headerregexp": RouteCondition.KIND_HEADER_REGEX, "headersregexp": RouteCondition.KIND_HEADER_REGEX,
    "query": RouteCondition.KIND_QUERY, "queryregexp": RouteCondition.KIND_QUERY_REGEX,
}  # fmt: skip


class Unknown(NamedTuple):
    """A matcher that flota cannot evaluate."""

    why: str


type Alternative = tuple[RouteCondition | Unknown, ...]


def parse_rule(rule: str) -> list[Alternative]:
    """A request matches the rule if it fulfils all conditions of one alternative. Raises BadValue."""
    if len(rule) > _LONGEST:
        raise BadValue(rule[:60], f"a rule may have {_LONGEST} characters")
    reader = _Reader(rule)
    alternatives = reader.either(negated=False, depth=0)
    reader.expect("end")
    return alternatives


class _Reader:
    """A recursive descent parser. && binds tighter than ||. Negations are pushed down to the matchers (De Morgan)."""

    def __init__(self, rule: str) -> None:
        self._rule = rule if len(rule) <= 200 else f"{rule[:200]}…"
        self._tokens: deque[tuple[str, str]] = deque()
        at = 0
        while at < len(rule):
            found = _TOKEN.match(rule, at)
            if found is None:
                raise BadValue(self._rule, f"{rule[at : at + 10]!r} is not understood there")
            sign, raw, quoted, word = found.groups()
            try:
                text = json.loads(quoted) if quoted else raw
            except ValueError:
                raise BadValue(self._rule, f"{quoted[:20]} has an invalid escape") from None
            self._tokens.append((sign, "") if sign else ("word", word) if word else ("text", text))
            at = found.end()

    def expect(self, kind: str) -> str:
        found, text = self._tokens.popleft() if self._tokens else ("end", "")
        if found != kind:
            reason = "it breaks off" if found == "end" else f"{text or found!r} is not understood there"
            raise BadValue(self._rule, reason)
        return text

    def _takes(self, kind: str) -> bool:
        if self._tokens and self._tokens[0][0] == kind:
            self._tokens.popleft()
            return True
        return False

    def either(self, negated: bool, depth: int) -> list[Alternative]:
        found = self._both(negated, depth)
        while self._takes("||"):
            found = self._join(found, self._both(negated, depth), both=negated)
        return found

    def _both(self, negated: bool, depth: int) -> list[Alternative]:
        found = self._one(negated, depth)
        while self._takes("&&"):
            found = self._join(found, self._one(negated, depth), both=not negated)
        return found

    def _join(self, left: list[Alternative], right: list[Alternative], both: bool) -> list[Alternative]:
        if (len(left) * len(right) if both else len(left) + len(right)) > MAX_ALTERNATIVES:
            raise BadValue(self._rule, f"it has more than {MAX_ALTERNATIVES} alternatives")
        return [(*one, *other) for one in left for other in right] if both else left + right

    def _one(self, negated: bool, depth: int) -> list[Alternative]:
        if depth > _DEEPEST:
            raise BadValue(self._rule, f"it is nested more than {_DEEPEST} times")
        if self._takes("!"):
            return self._one(not negated, depth + 1)
        if self._takes("("):
            inner = self.either(negated, depth + 1)
            self.expect(")")
            return inner
        matcher = self.expect("word")
        self.expect("(")
        values = [self.expect("text")]
        while self._takes(","):
            values.append(self.expect("text"))
        self.expect(")")
        conditions = _conditions(matcher, values)
        for condition in conditions:
            if isinstance(condition, RouteCondition):
                condition.negated = negated
        return [tuple(conditions)] if negated else self._join([], [(one,) for one in conditions], both=False)


def _conditions(matcher: str, values: list[str]) -> list[RouteCondition | Unknown]:
    """Return the conditions of a matcher. The matcher is true if any one of them is."""
    kind = _WITH_NAME.get(matcher.lower())
    if kind is None:
        return [_condition(matcher, value) for value in values]
    if len(values) == 1 and kind in (RouteCondition.KIND_QUERY, RouteCondition.KIND_QUERY_REGEX):
        name, _, value = values[0].partition("=")
        return [RouteCondition(kind=RouteCondition.KIND_QUERY, name=name, value=value)]
    if len(values) != 2:
        return [Unknown(f"{matcher} needs a name and a value")]
    return [RouteCondition(kind=kind, name=values[0], value=values[1])]


def _condition(matcher: str, value: str) -> RouteCondition | Unknown:
    has_variables = bool(_VARIABLE.search(value))
    match matcher.lower():
        case "host" | "hostheader" | "hostsni" if value == "*":
            return RouteCondition(kind=RouteCondition.KIND_HOST_REGEX, value="^")
        case "host" | "hostheader" | "hostsni":
            return RouteCondition(kind=RouteCondition.KIND_HOST, value=value.lower().removesuffix("."))
        case "hostregexp":
            pattern = f"(?i)^{_of_template(value, '[^.]+')}$" if has_variables else value
            return RouteCondition(kind=RouteCondition.KIND_HOST_REGEX, value=pattern)
        case "path" | "pathprefix" if not value.startswith("/"):
            return Unknown(f"the path {value!r} does not begin with /")
        case "path" | "pathprefix" as word if has_variables:
            pattern = f"^{_of_template(value, '[^/]+')}{'$' if word == 'path' else ''}"
            return RouteCondition(kind=RouteCondition.KIND_PATH_REGEX, value=pattern)
        case "path":
            return RouteCondition(kind=RouteCondition.KIND_PATH, value=normal_escapes(value))
        case "pathprefix":
            return RouteCondition(kind=RouteCondition.KIND_PATH_PREFIX, value=normal_escapes(value))
        case "pathregexp":
            return RouteCondition(kind=RouteCondition.KIND_PATH_REGEX, value=value)
        case "method":
            return RouteCondition(kind=RouteCondition.KIND_METHOD, value=value.upper())
        case "clientip":
            try:
                return RouteCondition(kind=RouteCondition.KIND_CLIENT, value=str(ipaddress.ip_network(value, False)))
            except ValueError:
                return Unknown(f"{value!r} is no address or network")
    return Unknown(f"the matcher {matcher} is not supported")


def _of_template(template: str, usual: str) -> str:
    """Convert a Traefik 2 pattern to a regular expression. A variable without its own pattern matches `usual`."""
    parts = _VARIABLE.split(template)
    return "".join(f"(?:{part or usual})" if index % 2 else literal(part) for index, part in enumerate(parts))
