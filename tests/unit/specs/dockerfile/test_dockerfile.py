"""The syntax of Dockerfiles: instructions, variables, mounts, modes, and which stages and images a build needs."""

import re
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flota.specs.dockerfile.modes import parse_mode
from flota.specs.dockerfile.mounts import parse_mount
from flota.specs.dockerfile.parser import DockerfileError, parse
from flota.specs.dockerfile.stages import NoSuchTarget, Stages, platform_arguments
from flota.specs.dockerfile.words import expand


def images(text: str, target: str = "", contexts: tuple[str, ...] = (), **arguments: str) -> list[str]:
    return Stages(parse(text), arguments, platform_arguments("linux", "arm64", "v8"), target, contexts).images()


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("# a comment\nfrom --platform=$BUILDPLATFORM 'a:1' as one\nFROM one", ["a:1"]),
        ("FROM a AS One\nFROM b\nCOPY --from=one /x /\nCOPY --from=0 /x /\nCOPY --from=c:2 /x /", ["a", "b", "c:2"]),
        ("FROM a\nRUN --mount=type=bind,from=b,target=/x \\\n  # why\n\n  --mount=from=c cat /x", ["a", "b", "c"]),
        ("# escape=`\nFROM `\n  a\nRUN echo \\\nCOPY --from=b / /", ["a", "b"]),
        ("ARG V=1 W\r\nARG I=a:$V\r\nFROM\t${I}${W:+-x}\r\n", ["a:1"]),
        ("FROM unused AS develop\nFROM a\nRUN seed --from=/data", ["a"]),
        ("FROM a AS for-amd64\nFROM b AS for-arm64\nFROM for-$TARGETARCH$TARGETVARIANT", ["b"]),
        ("FROM a AS a\nFROM a", ["a"]),
        ("FROM a\nRUN cat <<END <<- 'MORE'\nfrom x import y\nEND\n\tfrom z\n\tMORE", ["a"]),
        ("FROM a\nRUN echo '<<END' $((1 << 2))\nCOPY --from=b / /", ["a", "b"]),
        ("FROM scratch", []),
    ],
)
def test_only_the_images_that_the_target_needs_are_listed(text: str, found: list[str]) -> None:
    assert images(text) == found


def test_arguments_target_and_contexts() -> None:
    text = "ARG V=1\nFROM a:$V AS first\nFROM b:$V AS second\nCOPY --from=first / /\nFROM c"
    assert images(text, "Second", V="7") == ["a:7", "b:7"]
    assert images(text, "second", contexts=("first", "docker.io/library/b:1")) == []
    with pytest.raises(NoSuchTarget, match="'third' could not be found: the Dockerfile has first, second"):
        images(text, "third")


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("", "line 1: there is no FROM"),
        ("RUN true", "line 1: RUN: only ARG may come before"),
        ("FROM a\n\nRUNN true", "line 3: unknown instruction 'RUNN'"),
        ("FROM a\nCOPY --chmode=1 \\\n a b", "line 2: COPY: unknown flag --chmode"),
        ("FROM a\nCOPY --link=maybe a b", "invalid --link 'maybe'"),
        ("FROM a\nCOPY --from=a --from=b a b", "--from is given twice"),
        ("FROM a\nCOPY a", "a source and a destination"),
        ("FROM a\nRUN <<END\ntrue", "line 2: RUN: the heredoc END has no end"),
        ("FROM a\nENV a=1 b", "'b' is not KEY=VALUE"),
        ("FROM a\nSHELL sh -c", "a JSON list is needed"),
        ("FROM a\nCMD [1]", "only have strings"),
        ("FROM a\nONBUILD FROM b", "FROM is not allowed as a trigger"),
        ("FROM a AS 1st", "invalid stage name '1st'"),
        ("FROM $NONE", "the name $NONE is empty"),
        ("FROM a\nCOPY --from=$X a b", "line 2: COPY: --from=$X cannot have a variable"),
        ("FROM a AS a\nCOPY --from=b a b\nFROM a AS b", "line 2: COPY: the stage 'b' must be defined before"),
        ("# syntax=example.com/other:1\nFROM a", "line 1: syntax 'example.com/other:1' is not supported"),
    ],
)
def test_errors_name_the_line(text: str, said: str) -> None:
    with pytest.raises(DockerfileError, match=re.escape(said)):
        images(text)


PIECES = [
    "FROM ",
    "RUN ",
    "COPY ",
    "ONBUILD ",
    "ARG ",
    "ENV ",
    "--from=",
    "--mount=",
    "--",
    "<<",
    "a",
    " AS ",
    *"\n \\'\"$={}[],0",
]


@given(st.lists(st.sampled_from(PIECES), max_size=25))
def test_arbitrary_text_raises_only_dockerfile_error(pieces: list[str]) -> None:
    with suppress(DockerfileError):
        images("FROM a\n" + "".join(pieces))


@pytest.mark.parametrize(
    ("text", "result"),
    [
        ("$A ${A}x $Ax \\$A '$A' \"$A 'b' \\\" \\n\" $", "a.b.c a.b.cx  $A $A a.b.c 'b' \" \\n $"),
        ("${E:-x} ${E-x} ${N-x} ${E:+x} ${E+x} ${N:-${A}}", "x  x  x a.b.c"),
        ("${A#*.} ${A##*.} ${A%.*} ${A%%.*} ${A#x} ${A#?}", "b.c c a.b a a.b.c .b.c"),
        ("${A/./-} ${A//./-} ${A/b*/} ${P//\\//_}", "a-b.c a-b-c a. _x_y"),
    ],
)
def test_variables_are_expanded(text: str, result: str) -> None:
    assert expand(text, {"A": "a.b.c", "E": "", "P": "/x/y"}) == result


@pytest.mark.parametrize("text", ["${N:?set it}", "${N", "${}", "${N^}", "'open", "${N:-" * 99, "$L" * 9])
def test_invalid_expansions_are_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"set it|missing|not supported|not closed|nested|more than"):
        expand(text, {"L": "x" * 500_000})


def test_mounts() -> None:
    secret = parse_mount("type=secret,target=/etc/key,required", str)
    assert (secret.id, secret.required, secret.mode) == ("key", True, 0o400)
    assert parse_mount("type=secret,id=key,env=KEY", str).target == ""
    assert [parse_mount(text, str).read_only for text in ("dst=/a", "dst=/a,rw", "type=cache,dst=/a")] == [1, 0, 0]
    with pytest.raises(ValueError, match="--mount=type=bind has no option 'uid'"):
        parse_mount("target=/a,uid=1", str)


@pytest.mark.parametrize(
    ("text", "file", "directory"),
    [("4750", 0o4750, 0o4750), ("u+x", 0o740, 0o740), ("u=rwX,go=rX", 0o644, 0o755), ("g=u,u-w+s", 0o4460, 0o4460)],
)
def test_modes(text: str, file: int, directory: int) -> None:
    assert (parse_mode(text)(0o640, False), parse_mode(text)(0o640, True)) == (file, directory)
