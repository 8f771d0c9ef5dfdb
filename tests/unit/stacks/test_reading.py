"""Reading YAML: scalars as Docker's tools resolve them, anchors, merge keys, tags and errors."""

import json

import pytest
from hypothesis import example, given
from hypothesis import strategies as some

from flota.stacks.compose.reading import MAX_DEPTH, read_document, resolve
from flota.stacks.compose.tree import place_at, text_of
from flota.stacks.errors import ComposeError
from tests.unit.stacks.helpers import read


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("", None), ("~", None), ("null", None), ("true", True), ("False", False), ("yes", "yes"), ("on", "on"),
        ("0", 0), ("440", 440), ("0440", 0o440), ("0o440", 0o440), ("0x1F", 31), ("0b11", 3), ("1_000", 1000),
        ("-7", -7), ("+7", 7), ("08", 8.0), ("1.10", 1.1), (".5", 0.5), ("1e3", 1000.0), ("22:22", "22:22"),
        ("1.2.3", "1.2.3"), ("2001-01-01", "2001-01-01"), ("0x", "0x"), ("9" * 200, "9" * 200), ("_1", "_1"),
    ],
)  # fmt: skip
def test_unquoted_scalars_are_resolved_to_their_types(text: str, value: object) -> None:
    resolved = resolve(text)
    assert resolved == value
    assert type(resolved) is type(value) or isinstance(resolved, type(value))
    expected = "" if value is None else text.lower() if isinstance(value, bool) else text
    assert text_of(resolved) == expected


def test_numbers_keep_their_original_text() -> None:
    assert [text_of(value) for value in read("[1.10, 0440, 1_0, 0x1F, 1e3]".join(("a: ", "")))["a"]] == [
        "1.10", "0440", "1_0", "0x1F", "1e3"
    ]  # fmt: skip


def test_quoted_and_tagged_scalars_are_strings() -> None:
    assert read("a: '1'\nb: \"true\"\nc: !!str 1\nd: |\n  x\n  y\ne: 2001-01-01\n") == {
        "a": "1", "b": "true", "c": "1", "d": "x\ny\n", "e": "2001-01-01",
    }  # fmt: skip


def test_keys_are_strings() -> None:
    assert read("8080: a\ntrue: b\n1.0: c\n") == {"8080": "a", "true": "b", "1.0": "c"}


def test_merge_keys() -> None:
    text = """
a: &a {x: 1, y: 1}
b: &b {y: 2, z: 2}
one: {<<: *a, y: 3}
list: {<<: [*b, *a], w: 4}
before: {y: 5, <<: *a}
quoted: {"<<": plain}
"""
    made = read(text)
    assert made["one"] == {"y": 3, "x": 1}
    assert made["list"] == {"w": 4, "y": 2, "z": 2, "x": 1}
    assert made["before"] == {"y": 5, "x": 1}
    assert made["quoted"] == {"<<": "plain"}


def test_every_use_of_an_alias_is_a_separate_copy() -> None:
    tree = read_document("a: &a [1]\nb: *a\nc: *a\n", "c.yml")
    tree["b"].append(2)
    assert (tree["a"], tree["b"], tree["c"]) == ([1], [1, 2], [1])


def test_reset_and_override_are_marked() -> None:
    tree = read_document("a: !reset null\nb: !override {c: !reset [x], d: 1}\ne: !override 5\n", "c.yml")
    assert (dict(tree), tree.resets, tree.overrides) == ({"b": {"d": 1}, "e": 5}, {"a"}, {"b", "e"})
    assert tree["b"].resets == {"c"}


def test_every_value_has_its_line_number() -> None:
    tree = read_document("services:\n  web:\n    ports:\n    - a\n    - b\n  db: {image: x,\n    user: y}\n", "c.yml")
    lines = {
        ("services",): 1,
        ("services", "web"): 2,
        ("services", "web", "ports"): 3,
        ("services", "web", "ports", 1): 5,
        ("services", "db", "image"): 6,
        ("services", "db", "user"): 7,
        ("services", "db", "nope", "deeper"): 6,
    }
    assert {path: place_at(tree, path).line for path in lines} == lines


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("", "c.yml: the file is empty"),
        ("# only a comment\n", "c.yml: the file is empty"),
        ("- a\n", "c.yml:1: a mapping with services: is needed, not a list"),
        ("just words\n", "c.yml:1: a mapping with services: is needed, not a value"),
        ("a: 1\na: 2\n", "c.yml:2: the key 'a' is given twice (first on line 1)"),
        ("a: [\n", "c.yml:2: not YAML: expected the node content"),
        ("a: b: c\n", "c.yml:1: not YAML: mapping values are not allowed here (quote the value"),
        ("a: *nope\n", "c.yml:1: not YAML: found undefined alias 'nope' (an anchor"),
        ("a:\n\tb: 1\n", "c.yml:2: not YAML: found a tab"),
        ("a: 1\n---\nb: 2\n", "c.yml:2: not YAML: but found another document (one document per file"),
        ("a: !thing 1\n", "c.yml:1: the tag '!thing' is not known; !reset and !override are"),
        ("a: !!python/object:os.system x\n", "c.yml:1: the tag '!!python/object:os.system' is not known"),
        ("a: !!binary aGVsbG8=\n", "c.yml:1: the tag '!!binary' is not known"),
        ("? [a, b]\n: 1\n", "c.yml:1: a key must be a word, not a list"),
        ("'': 1\n", "c.yml:1: a key is empty"),
        ("a:\n- !reset x\n", "c.yml:2: !reset belongs before the value of a key"),
        ("a: {<<: 5}\n", "c.yml:1: << takes a mapping or a list of mappings"),
        ("a: &a [*a]\n", "c.yml:1: the anchor 'a' contains itself"),
        ("a: &a {b: {<<: *a}}\n", "c.yml:1: the anchor 'a' contains itself"),
        ("a: \x00\n", "c.yml: not YAML: unacceptable character"),
        ("a: " + "[" * (MAX_DEPTH + 5) + "]" * (MAX_DEPTH + 5), "c.yml:1: it is nested too deeply"),
        ("[" * 5000, "c.yml:1: it is nested too deeply"),
        ("%YAML 3\n", "c.yml:1: not YAML"),
    ],
)  # fmt: skip
def test_invalid_yaml_is_a_one_line_error(text: str, said: str) -> None:
    with pytest.raises(ComposeError) as caught:
        read_document(text, "c.yml")
    assert str(caught.value).startswith(said)
    assert "\n" not in str(caught.value)


@pytest.mark.slow
def test_an_alias_bomb_is_refused() -> None:
    lines = ["a0: &a0 [x, x, x, x, x, x, x, x, x, x]"]
    lines += [f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 10)}]" for n in range(1, 12)]
    with pytest.raises(ComposeError, match="more than 200,000 values after aliases"):
        read_document("\n".join(lines), "c.yml")


@pytest.mark.slow
def test_a_merge_key_bomb_is_refused() -> None:
    lines = ["a0: &a0 {" + ", ".join(f"k{n}: 1" for n in range(50)) + "}"]
    lines += [f"a{n}: &a{n} {{p: *a{n - 1}, q: *a{n - 1}, r: *a{n - 1}, <<: *a{n - 1}}}" for n in range(1, 15)]
    with pytest.raises(ComposeError, match="values after aliases"):
        read_document("\n".join(lines), "c.yml")


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("a:\tb\t\nc: d \t# e\n", {"a": "b", "c": "d"}),
        ("a:\t[b,\tc]\t\n", {"a": ["b", "c"]}),
        ("a: b\tc\n", {"a": "b\tc"}),
        ("a:\t\n  b: 1\n\t\n\t# c\n  d: 2\n  \t", {"a": {"b": 1, "d": 2}}),
        ("a: 'b'\t\nc: \"d\"\t# e\n", {"a": "b", "c": "d"}),
        ('{\n\t"a": {\n\t\t"b": 1\n\t}\n}\n', {"a": {"b": 1}}),
    ],
)
def test_tabs_are_whitespace_but_not_indentation(text: str, value: object) -> None:
    assert read(text) == value
    with pytest.raises(ComposeError, match=r"a tab \(indent with spaces"):
        read("a:\n\tb: 1")


@pytest.mark.slow
@given(some.text(min_size=1, max_size=20), some.booleans(), some.sampled_from([None, 2, "\t"]))
@example("Hi 👋", True, None)
@example("a\x85 b \u2028c\x7f\uffff/", False, "\t")
def test_json_round_trips(text: str, only_ascii: bool, indent: int | str | None) -> None:
    value = {"a": {text: [text]}}
    assert read(json.dumps(value, ensure_ascii=only_ascii, indent=indent)) == value


@pytest.mark.parametrize("written", [r'a: "\ud83d"', r'"x\udc4b": 1', r'a: "\udc4b\ud83d"'])
def test_half_a_surrogate_pair_is_refused_with_its_line(written: str) -> None:
    with pytest.raises(ComposeError, match=r"c.yml:2.*\\ud\w+ is half of a surrogate pair"):
        read(f"first: 1\n{written}")


@pytest.mark.parametrize(("opening", "closing"), [("[", "]"), ("{a: ", "}"), ("- ", "")])
def test_reading_stops_at_the_first_level_beyond_the_limit(opening, closing):
    assert read_document(f"a:\n {opening * (MAX_DEPTH - 1)}[]{closing * (MAX_DEPTH - 1)}", "c.yml")
    # A reader that went on would report the invalid character instead.
    with pytest.raises(ComposeError, match="nested too deeply"):
        read_document(f"a:\n {opening * (MAX_DEPTH + 1)}@", "c.yml")
