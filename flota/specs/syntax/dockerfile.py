"""Finds what a Dockerfile needs: images (of FROM, `COPY --from`, `RUN --mount=from=`), secrets, SSH agents. Pure.

Follows Docker's Dockerfile reference. Errors in the file are left to the builder.
"""

import re
from collections.abc import Iterator, Mapping

_DIRECTIVE = re.compile(r"#\s*(\w+)\s*=\s*(\S+)\s*")
_VARIABLE = re.compile(r"\$(?:(?P<plain>\w+)|\{(?P<name>\w+)(?::?(?P<kind>[-+])(?P<word>[^}]*))?\})")
_PLACE = re.compile(r"(?:^|\s)--(?:from=|mount=\S*?\bfrom=)([^\s,]+)")
_MOUNT = re.compile(r"(?:^|\s)--mount=(\S+)")
_EMPTY = "scratch"
# Bytes.
LARGEST = 1 << 20


def images_in(text: str, arguments: Mapping[str, str], target: str = "") -> dict[str, str]:
    """References to images, as written in the file → the image's name, with `arguments` for its ARG instructions.

    Stages after `target` are ignored.
    """
    found: dict[str, str] = {}
    known: dict[str, str] = {}
    stages: list[str] = []
    for instruction, rest in _instructions(text):
        if instruction == "ARG" and not stages:
            for word in rest.split():
                name, equals, default = word.partition("=")
                if name in arguments or equals:
                    known[name] = arguments.get(name, _filled_in(_bare(default), known))
        elif instruction == "FROM":
            if target and stages and target.lower() in (stages[-1], str(len(stages) - 1)):
                break
            words = [word for word in rest.split() if not word.startswith("--")]
            name = _filled_in(_bare(words[0]), {**arguments, **known}) if words else ""
            if name and name != _EMPTY and name.lower() not in stages:
                found[words[0]] = name
            stages.append(words[2].lower() if len(words) == 3 else "")
        elif instruction in ("COPY", "ADD", "RUN"):
            for name in _PLACE.findall(rest):
                if not name.isdigit() and name.lower() not in stages:
                    found[name] = _bare(name)
    return found


def secrets_in(text: str) -> list[str]:
    """The ids of the secrets of `RUN --mount=type=secret`."""
    return list(dict.fromkeys(name for kind, name in _mounts(text) if kind == "secret" and name))


def ssh_agents_in(text: str) -> list[str]:
    """The ids of the SSH agents of `RUN --mount=type=ssh`."""
    return list(dict.fromkeys(name or "default" for kind, name in _mounts(text) if kind == "ssh"))


def _mounts(text: str) -> Iterator[tuple[str, str]]:
    """Type and id of each `RUN --mount`. A secret without an id has its file's name."""
    for instruction, rest in _instructions(text):
        for mount in _MOUNT.findall(rest) if instruction == "RUN" else ():
            options = dict(option.partition("=")[::2] for option in _bare(mount).split(","))
            kind, name = options.get("type", ""), options.get("id", "")
            if kind == "secret" and not name:
                place = options.get("target") or options.get("dst") or options.get("destination") or ""
                name = place.rpartition("/")[2]
            yield kind, name


def _instructions(text: str) -> Iterator[tuple[str, str]]:
    """Each instruction with its arguments, as one line."""
    escape, begun, at_top = "\\", "", True
    for line in text.removeprefix("\ufeff").splitlines():
        stripped = line.strip()
        if at_top and (directive := _DIRECTIVE.fullmatch(stripped)):
            if directive[1].lower() == "escape":
                escape = directive[2]
            continue
        at_top = False
        if not stripped or stripped.startswith("#"):
            continue
        if stripped.endswith(escape):
            begun += stripped.removesuffix(escape) + " "
            continue
        word, _, rest = (begun + stripped).partition(" ")
        begun = ""
        yield word.upper(), rest.strip()


def _bare(word: str) -> str:
    return word[1:-1] if len(word) > 1 and word[0] == word[-1] and word[0] in "\"'" else word


def _filled_in(text: str, values: Mapping[str, str]) -> str:
    def value(found: re.Match[str]) -> str:
        there = values.get(found["plain"] or found["name"], "")
        if found["kind"] == "-":
            return there or found["word"]
        if found["kind"] == "+":
            return found["word"] if there else ""
        return there

    return _VARIABLE.sub(value, text)
