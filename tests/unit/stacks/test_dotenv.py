"""Parsing of env files according to the Compose Specification."""

import pytest

from flota.stacks.compose.confidential import Confidential
from flota.stacks.compose.dotenv import read_raw, read_variables
from flota.stacks.compose.interpolation import CutValue
from flota.stacks.compose.tree import Place
from flota.stacks.compose.value_warnings import collecting
from flota.stacks.errors import ComposeError

MINE = {"HOME": "/root", "A": "mine"}


@pytest.mark.parametrize(
    ("text", "values"),
    [
        ("", {}), ("\n# c\n  # d\n\n", {}), ("K=v", {"K": "v"}), ("K=", {"K": ""}),
        ("K=v\r\nL=w\r\n", {"K": "v", "L": "w"}),
        ("export K=v", {"K": "v"}), ("  K = v  ", {"K": "v"}), ("K: v", {"K": "v"}), ("K", {"K": None}),
        ("A", {"A": "mine"}), ("K=a b c", {"K": "a b c"}), ("K=v # c", {"K": "v"}), ("K=v# c", {"K": "v# c"}),
        ("K=#ff0000", {"K": "#ff0000"}), ("K= # c", {"K": ""}), ("K=  v", {"K": "v"}), ("K=a\t#b", {"K": "a\t#b"}),
        ("K='v # c'", {"K": "v # c"}), ("K='v' # c", {"K": "v"}),
        ('K="v # c" # d', {"K": "v # c"}),
        ("K='a\\'b'", {"K": "a'b"}), ('K="{\\"a\\": 1}"', {"K": '{"a": 1}'}), ('K="a\\tb\\n"', {"K": "a\tb\n"}),
        ("K='a\\tb'", {"K": "a\\tb"}), ("K=a\\tb", {"K": "a\\tb"}), ("K='$HOME'", {"K": "$HOME"}),
        ("K=$HOME/x", {"K": "/root/x"}), ('K="${HOME}"', {"K": "/root"}), ('K="\\$HOME"', {"K": "$HOME"}),
        ("X=1\nK=$X", {"X": "1", "K": "1"}), ("A=file\nK=$A", {"A": "file", "K": "mine"}), ("K=${NO:-d}", {"K": "d"}),
        ("K='two\nlines'\nL=1", {"K": "two\nlines", "L": "1"}), ('K="two\nlines"', {"K": "two\nlines"}),
        ("K=a=b=c", {"K": "a=b=c"}), ("a.b-c=1", {"a.b-c": "1"}), ("K=v\nK=w", {"K": "w"}),
        ('K="\\0101\\a\\x"', {"K": "A\a\\x"}), ("\xa0K=v", {"K": "v"}), ("K=a\u2028b", {"K": "a\u2028b"}),
        ("K=\"\"", {"K": ""}), ("K=$$x", {"K": "$x"}), ("K='' # c", {"K": ""}),
    ],
)  # fmt: skip
def test_lines_are_parsed_into_variables(text: str, values: dict[str, str | None]) -> None:
    assert read_variables(text, "f.env", MINE) == values


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("A=1\n=x", "f.env:2: this line is not KEY=VALUE"),
        ("K='open", "f.env:1: the quote ' is never closed"),
        ('K="open\nX=1', 'f.env:1: the quote " is never closed'),
        ("K='v' x", "f.env:1: text follows the closing quote"),
        ("A B=1", "f.env:1: this line is not KEY=VALUE"),
        ("\nK=${NO?why}", "f.env:2: K: the variable NO is not set: why"),
        ("K=${", "f.env:1: K: a ${…} is invalid"),
        (";K=1", "f.env:1: this line is not KEY=VALUE"),
        ("K+=1", "f.env:1: this line is not KEY=VALUE"),
        ("K=-----BEGIN KEY-----\nMIIB+x/y==\n", "f.env:2: this line is not KEY=VALUE"),
        ("\u200bK=1", "f.env:1: this line is not KEY=VALUE: it begins with an invisible character"),
    ],
)
def test_errors_name_the_line(text: str, said: str) -> None:
    with pytest.raises(ComposeError) as caught:
        read_variables(text, "f.env", MINE)
    assert str(caught.value).startswith(said)


def test_values_expand_earlier_variables_and_unset_ones_are_recorded() -> None:
    unset: dict[str, Place] = {}
    before = {"SERVER": "localhost", "A": "before"}
    text = "URL=http://${SERVER}:80\nA\nPASSWORD=abc$def"
    assert read_variables(text, "f.env", {}, before, unset) == {
        "URL": "http://localhost:80", "A": "before", "PASSWORD": "abc",
    }  # fmt: skip
    assert unset == {"in the value of PASSWORD": CutValue("f.env", 3, frozenset({"def"}))}


def test_raw_files_are_read_literally() -> None:
    assert read_raw('# c\nK="v" $X # d\nL\nM=\n', "f") == {"K": '"v" $X # d', "L": None, "M": ""}
    assert read_raw("K=v \r\n  L=a\x85b\r\n", "f") == {"K": "v ", "L": "a\x85b"}
    with pytest.raises(ComposeError, match="f:1: this line is not KEY=VALUE"):
        read_raw("A B=1", "f")


@pytest.mark.parametrize(
    ("text", "value", "noted"),
    [
        ("K= #ff0000", "", "# begins a comment, so the value is empty: quote it if it is the value"),
        ("K= # a comment", "", ""), ("K=red #ff0000", "red", ""), ("K='“x”'", "“x”", ""), ("K=“x” y", "“x” y", ""),
        ("K=“x y”", "“x y”", "the quotation marks “ and ” belong to the value: type \" or ' to quote it"),
    ],
)  # fmt: skip
def test_likely_mistakes_in_values_cause_a_note(text: str, value: str, noted: str) -> None:
    with collecting() as notes:
        assert read_variables(text, "f.env", {}) == {"K": value}
    assert list(notes) == ([f"f.env:1: {noted}"] if noted else [])


@pytest.mark.parametrize("line", ["!hunter2", "K hunter2", "hunter2+x", "K='a'hunter2", "K=${hunter2", "K=${hunter2!}"])
def test_errors_do_not_quote_decrypted_text(line: str) -> None:
    with pytest.raises(ComposeError) as caught:
        read_variables(Confidential(f"A=1\n{line}"), ".env", {})
    assert "hunter2" not in str(caught.value)
    assert caught.value.line == 2


def test_errors_do_not_quote_decrypted_text_in_the_raw_format() -> None:
    with pytest.raises(ComposeError) as caught:
        read_raw(Confidential("K hunter2"), ".env")
    assert "hunter2" not in str(caught.value)
