"""Parses YAML to a tree (tree.py): anchors and merge keys resolved, `!reset` and `!override` marked, all within limits.

ruamel.yaml does the parsing. This module interprets scalars as Docker's tools do (YAML 1.2, but 0440 is octal). It
expands each alias into a copy, which counts against the project's limits (limits.py).
"""

import json
import re
from typing import Any

from ruamel.yaml.error import MarkedYAMLError, YAMLError
from ruamel.yaml.nodes import MappingNode, Node, ScalarNode, SequenceNode

from flota.specs.syntax.yaml_depth import MAX_DEPTH, TOO_DEEP, DepthLimitedScanner, limited_parser
from flota.stacks.compose.limits import NODES, TEXT, VALUES, left_of, limited, spend
from flota.stacks.compose.tree import Items, Map, Place, WrittenFloat, WrittenInt
from flota.stacks.compose.value_warnings import NO_BREAK, WEB_SPACE, note_quotes
from flota.stacks.errors import ComposeError

_TAG = "tag:yaml.org,2002:"
_KNOWN_TAGS = frozenset(
    f"{_TAG}{kind}" for kind in ("str", "int", "float", "bool", "null", "map", "seq", "merge", "timestamp", "value")
)
RESET, OVERRIDE = "!reset", "!override"
_WORDS: dict[str, bool | None] = {
    **dict.fromkeys(("", "~", "null", "Null", "NULL")),
    **dict.fromkeys(("true", "True", "TRUE"), True),
    **dict.fromkeys(("false", "False", "FALSE"), False),
}
_INT = re.compile(r"([-+]?)(?:0o([0-7_]+)|0x([0-9a-fA-F_]+)|0b([01_]+)|0([0-7_]+)|(0|[1-9][0-9_]*))")
_BASES = (8, 16, 2, 8, 10)
_FLOAT = re.compile(
    r"[-+]?(?:\.[0-9]+|[0-9]+(?:\.[0-9]*)?)(?:[eE][-+]?[0-9]+)?|[-+]?\.(?:inf|Inf|INF)|\.(?:nan|NaN|NAN)"
)
_MAX_NUMBER = 100
# YAML has this limit for all keys that do not follow a `?`.
_MAX_KEY = 1024
_ONLY_IN_JSON = re.compile("[\x7f-\x9f\u2028\u2029\ufffe\uffff]")
_SURROGATE = re.compile("[\ud800-\udfff]")

_BLANK = " \t"
_LINE_END = "\0\r\n\x85\u2028\u2029"


@limited()
def read_document(text: str, file: str, first_line: int = 1) -> Map:
    """The document `text`, which begins at `first_line` of its file. Raises ComposeError."""
    node = _parse(text, file, first_line)
    if node is None:
        raise ComposeError("the file is empty; it needs at least services: with one service", file)
    if not isinstance(node, MappingNode):
        line = node.start_mark.line + first_line
        raise ComposeError(f"a mapping with services: is needed, not {_kind(node)}", file, line)
    tree = _Builder(file, first_line).value(node)
    assert isinstance(tree, Map)
    return tree


def parse_all(text: str) -> list[Node]:
    """The nodes of all documents, whose marks are positions in `text`. Raises ComposeError."""
    try:
        return list(limited_parser(TabScanner).compose_all(text))
    except YAMLError as error:
        raise ComposeError(f"not YAML: {' '.join(str(error).split())}") from None


def _parse(text: str, file: str, first_line: int) -> Node | None:
    parser = limited_parser(TabScanner, left_of(NODES))
    try:
        return parser.compose(_escaped_if_json(text))  # type: ignore[no-any-return]
    except MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        what = _explained(str(error.problem or error.context or "it cannot be read"))
        number = mark.line + first_line if mark is not None else 0
        for each, line in enumerate(text.split("\n"), first_line):
            if number - 1 <= each <= number and NO_BREAK in line:
                number, what = each, f"not YAML: {WEB_SPACE}"
        raise ComposeError(what, file, number) from None
    except YAMLError as error:
        raise ComposeError(f"not YAML: {' '.join(str(error).split())}", file) from None
    except RecursionError:
        raise ComposeError(TOO_DEEP, file) from None
    except (ValueError, IndexError, KeyError, AttributeError, TypeError, AssertionError) as error:
        # Errors that the parser does not handle, such as invalid directives.
        raise ComposeError(f"not YAML: {' '.join(str(error).split()) or type(error).__name__}", file) from None
    finally:
        # If the parser has stopped at the limit, this error replaces its own.
        spend(NODES, parser.composer.count, Place(file))


def _escaped_if_json(text: str) -> str:
    """If the text is JSON, escape the characters that the YAML parser would reject or treat as line breaks."""
    if not _ONLY_IN_JSON.search(text):
        return text
    try:
        json.loads(text)
    except ValueError:
        return text
    return _ONLY_IN_JSON.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


def _explained(problem: str) -> str:
    if problem == TOO_DEEP:
        return problem
    if problem.startswith(r"found character '\t'"):
        return "not YAML: found a tab (indent with spaces)"
    hints = {
        "mapping values are not allowed here": "quote the value, or check the indentation of this line",
        "found undefined alias": "an anchor (&name) must come before its alias (*name)",
        "cannot start any token": "quote values that begin with @, ` or %",
        "but found another document": "one document per file: use several -c FILE instead of ---",
        "expected ',' or '}', but got '{'": 'within { } quote what has variables: {replicas: "${REPLICAS}"}',
        "could not find expected ':'": "check the indentation of the lines around it",
    }
    hint = next((f" ({hint})" for part, hint in hints.items() if part in problem), "")
    return f"not YAML: {problem}{hint}"


def _kind(node: Node) -> str:
    return "a list" if isinstance(node, SequenceNode) else "a mapping" if isinstance(node, MappingNode) else "a value"


def resolve(text: str) -> Any:
    """The value of an unquoted scalar: None, a bool, a number, or the text itself."""
    if text in _WORDS:
        return _WORDS[text]
    if len(text) > _MAX_NUMBER:
        return text
    match = _INT.fullmatch(text)
    if match is not None:
        for base, digits in zip(_BASES, match.groups()[1:], strict=True):
            if digits is not None and (plain := digits.replace("_", "")):
                number = int(plain, base)
                return WrittenInt(-number if match[1] == "-" else number, text)
    if _FLOAT.fullmatch(text):
        return WrittenFloat(float(text.lower().replace(".inf", "inf").replace(".nan", "nan")), text)
    return text


class _Builder:
    """Builds the tree of one file."""

    def __init__(self, file: str, first_line: int) -> None:
        self._file = file
        self._first_line = first_line
        self._whole_file = Place(file)
        self._open: set[int] = set()

    def value(self, node: Node, depth: int = 0) -> Any:
        """The value of a node; each use of an alias creates a copy."""
        spend(VALUES, 1, self._whole_file)
        if depth > MAX_DEPTH:
            self._fail(node, TOO_DEEP)
        if isinstance(node, ScalarNode):
            return self._scalar(node)
        if id(node) in self._open:
            self._fail(node, f"the anchor {node.anchor!r} contains itself")
        self._open.add(id(node))
        try:
            if isinstance(node, MappingNode):
                return self._map(node, depth)
            assert isinstance(node, SequenceNode)
            return self._items(node, depth)
        finally:
            self._open.discard(id(node))

    def _fail(self, node: Node, message: str) -> None:
        raise ComposeError(message, self._file, self._place(node).line)

    def _place(self, node: Node) -> Place:
        return Place(self._file, node.start_mark.line + self._first_line)

    def _tag(self, node: Node) -> str:
        tag = str(node.tag)
        if tag not in _KNOWN_TAGS and tag not in (RESET, OVERRIDE):
            self._fail(node, f"the tag {tag.replace(_TAG, '!!')!r} is not known; {RESET} and {OVERRIDE} are")
        return tag

    def _scalar(self, node: ScalarNode) -> Any:
        spend(TEXT, len(node.value), self._whole_file)
        tag = self._tag(node)
        if tag in (f"{_TAG}str", f"{_TAG}timestamp", f"{_TAG}value", f"{_TAG}merge") or (
            node.style is not None and tag in (RESET, OVERRIDE)
        ):
            if node.style is None:
                note_quotes(node.value, self._place(node))
            return self._text(node)
        return resolve(node.value)

    def _text(self, node: Node) -> str:
        """A scalar's text. JSON escapes a character beyond U+FFFF as two surrogates, which the parser leaves apart."""
        text: str = node.value
        if not text.isascii() and _SURROGATE.search(text):
            text = text.encode("utf-16", "surrogatepass").decode("utf-16", "surrogatepass")
            if lone := _SURROGATE.search(text):
                self._fail(node, f"\\u{ord(lone[0]):04x} is half of a surrogate pair: both halves are needed")
        return text

    def _items(self, node: SequenceNode, depth: int) -> Items:
        self._tag(node)
        items = Items(self._place(node))
        for each in node.value:
            if str(each.tag) == RESET:
                self._fail(each, f"{RESET} belongs before the value of a key, not before an item of a list")
            items.put(self.value(each, depth + 1), self._place(each))
        return items

    def _map(self, node: MappingNode, depth: int) -> Map:
        self._tag(node)
        tree = Map(self._place(node))
        merged: list[Map] = []
        for key_node, value_node in node.value:
            if isinstance(key_node, ScalarNode) and str(key_node.tag) == f"{_TAG}merge":
                merged += self._merged(value_node, depth)
                continue
            key = self._key(key_node)
            if key in tree or key in tree.resets:
                self._fail(key_node, f"the key {key!r} is given twice (first on line {tree.place_of(key).line})")
            self._put(tree, key, value_node, self._place(key_node), depth)
        for other in merged:
            for key, value in other.items():
                if key not in tree and key not in tree.resets:
                    tree.put(key, value, other.place_of(key))
                    tree.overrides |= {key} & other.overrides
            tree.resets |= {key for key in other.resets if key not in tree}
        return tree

    def _put(self, tree: Map, key: str, node: Node, place: Place, depth: int) -> None:
        tag = str(node.tag)
        if tag == RESET:
            spend(VALUES, 1, place)
            tree.resets.add(key)
            tree.places[key] = place
            return
        if tag == OVERRIDE:
            tree.overrides.add(key)
        tree.put(key, self.value(node, depth + 1), place)

    def _key(self, node: Node) -> str:
        if not isinstance(node, ScalarNode):
            self._fail(node, f"a key must be a word, not {_kind(node)}")
        self._tag(node)
        if not node.value:
            self._fail(node, "a key is empty")
        if len(node.value) > _MAX_KEY:
            self._fail(node, f"a key has more than {_MAX_KEY:,} characters")
        spend(TEXT, len(node.value), self._whole_file)
        return self._text(node)

    def _merged(self, node: Node, depth: int) -> list[Map]:
        """The mappings merged by <<: one or a list, of which the first takes precedence."""
        values = self.value(node, depth + 1)
        sources = values if isinstance(values, Items) else [values]
        for source in sources:
            if not isinstance(source, Map):
                self._fail(node, "<< takes a mapping or a list of mappings, such as <<: *defaults")
        return list(sources)


class TabScanner(DepthLimitedScanner):
    """Treats tabs within a line as spaces, as YAML specifies. ruamel.yaml rejects them outside quotes and brackets.

    YAML forbids tabs only as indentation. Editors leave them after values and before comments, and users align values
    with them.
    """

    def scan_to_next_token(self) -> None:
        """Skip blanks, comments and line breaks."""
        if not self.allow_simple_key:
            # The position is after a key or value, so these blanks are not indentation.
            self.reader.forward(self._blanks())
        super().scan_to_next_token()
        while self.reader.peek() == "\t" and self.reader.peek(length := self._blanks()) in f"#{_LINE_END}":
            # A line without content needs no indentation.
            self.reader.forward(length)
            super().scan_to_next_token()

    def scan_plain_spaces(self, indent: Any, start_mark: Any) -> Any:
        """Scan the blanks between the words of an unquoted value, or after it."""
        length = self._blanks()
        blanks = self.reader.prefix(length)
        if "\t" not in blanks:
            return super().scan_plain_spaces(indent, start_mark)
        self.reader.forward(length)
        return super().scan_plain_spaces(indent, start_mark) if self.reader.peek() in _LINE_END else [blanks]

    def _blanks(self) -> int:
        length = 0
        while self.reader.peek(length) in _BLANK:
            length += 1
        return length
