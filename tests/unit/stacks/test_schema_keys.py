"""No key is ignored silently: each key of the schema is applied, is silent because it changes no result, or is refused.

The tests remove each key from a file that has it, and expect a different result. They also check that
docs/reference/compose.md names each key of a service, a deploy section and the top-level sections.
"""

import copy
import json
import re
from collections.abc import Iterator
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from flota.stacks.compose.loading import Source, load
from flota.stacks.compose.reading import read_document
from flota.stacks.errors import ComposeError
from flota.stacks.translation import keys as decisions
from flota.stacks.translation.stack import translate
from tests.unit.stacks.helpers import plain, refusal
from tests.unit.stacks.projects import CASES, FILES, Case
from tests.unit.stacks.trees import SCHEMA

PAGE = Path(__file__).parents[3] / "docs/reference/compose.md"
type Place = tuple[str | int, ...]

# The single-file projects, plus a file with the keys that none of them has.
FILES_WITH_KEYS = [
    *(case for case in CASES if len(case.files) == 1),
    Case("every-key", ("every-key.yml",), {"FROM_SHELL": "x"}),
]
# Keys that fail a deploy.
REFUSED = {
    "services.*.volumes_from": "services: {web: {image: x, volumes_from: [other]}}",
    "services.*.volume_driver": "services: {web: {image: x, volume_driver: nfs}}",
    "services.*.provider": "services: {web: {provider: {type: vpn}}}",
    "services.*.volumes[].cluster": "services: {web: {image: x, volumes: [{type: cluster, target: /y, cluster: {}}]}}",
    "networks.*.driver": "services: {web: {image: x, networks: [n]}}\nnetworks: {n: {driver: weave}}",
    "networks.*.ipam.driver": "services: {web: {image: x, networks: [n]}}\nnetworks: {n: {ipam: {driver: dhcp}}}",
    "secrets.*.driver": "services: {web: {image: x, secrets: [s]}}\nsecrets: {s: {driver: vault}}",
}
# Keys that a deploy refuses where they are new.
UNSUPPORTED = {
    *(f"services.*.{key}" for key in (*decisions.REFUSED, "cgroupns_mode", "runtime")),
    *(f"services.*.networks.*.{key}" for key in decisions.REFUSED_OF_ATTACHMENTS),
    "networks.*.enable_ipv4",
    "networks.*.ipam.options",
}
# Keys that cannot change a result.
WITHOUT_EFFECT = {
    *(f"services.*.{key}" for key in ("annotations", "attach", "cpu_count", "cpu_percent", "credential_spec")),
    *(f"services.*.{key}" for key in ("develop", "expose", "isolation", "pull_refresh_after", "ports[].app_protocol")),
    "services.*.volumes[].consistency",
    "services.*.volumes[].bind.selinux",
    "secrets.*.driver_opts",
    "models",
    "version",
}


def keys(schema: dict[str, Any], path: str = "") -> Iterator[str]:
    """Every key that a schema knows: services, services.*.ports, services.*.ports[].mode."""
    while "$ref" in schema:
        schema = SCHEMA["$defs"][schema["$ref"].rpartition("/")[2]]
    for key, each in schema.get("properties", {}).items():
        if not key.startswith("x-"):
            below = f"{path}.{key}".lstrip(".")
            yield below
            yield from keys(each, below)
    for mark, each in (("[]", schema.get("items")), (".*", schema.get("additionalProperties"))):
        if isinstance(each, dict):
            yield from keys(each, f"{path}{mark}")


KNOWN = set(keys(SCHEMA))
# The keys that have no child keys.
LEAVES = {key for key in KNOWN if not any(other.startswith((f"{key}.", f"{key}[]")) for other in KNOWN)}


class Document:
    """A Compose file and the result of translating it."""

    def __init__(self, case: Case) -> None:
        self.case = case
        self.content = json.loads(json.dumps(plain(read_document((FILES / case.files[0]).read_text(), case.files[0]))))
        self.whole = self.outcome(self.content)
        assert not isinstance(self.whole, str), self.whole

    def outcome(self, content: Any) -> Any:
        """Translate `content` in place of the file. Return the stack with its warnings, or the error text."""
        path, case = FILES / self.case.files[0], self.case
        source = Source(str(path), json.dumps(content))
        try:
            project = load([source], str(path.parent), case.environment, name="", profiles=case.profiles)
            return translate(project, project.name or "shop", building=True)
        except ComposeError as error:
            return str(error)


@cache
def documents() -> list[Document]:
    return [Document(case) for case in FILES_WITH_KEYS]


def places(value: Any, words: list[str], at: Place = ()) -> Iterator[Place]:
    """Yield the paths at which a key occurs in a document. Short forms have none."""
    if not words:
        yield at
        return
    word, *rest = words
    if word == "[]":
        steps: list[str | int] = list(range(len(value))) if isinstance(value, list) else []
    elif isinstance(value, dict):
        steps = list(value) if word == "*" else [word] * (word in value)
    else:
        steps = []
    for step in steps:
        yield from places(value[step], rest, (*at, step))


def without(value: Any, place: Place) -> Any:
    made = copy.deepcopy(value)
    inner = made
    for step in place[:-1]:
        inner = inner[step]
    del inner[place[-1]]
    return made


def test_every_key_of_the_specification_is_known() -> None:
    lines = (Path(__file__).parent / "specification-keys.txt").read_text().splitlines()
    assert {line for line in lines if not line.startswith("#")} - KNOWN == set()


@pytest.mark.parametrize("key", REFUSED)
def test_a_refused_key_is_named_in_the_error(key: str) -> None:
    said = refusal(REFUSED[key])
    assert key.rpartition(".")[2] in said
    assert said.startswith("c.yml:")


def without_findings(made: Any) -> Any:
    return made if isinstance(made, str) else replace(made, warnings=[], unapplied={})


@pytest.mark.slow
@pytest.mark.parametrize("key", sorted(LEAVES - set(REFUSED)))
def test_each_key_is_applied_or_refused_or_without_effect(key: str) -> None:
    words = key.replace("[]", ".[]").split(".")
    found = [(document, place) for document in documents() for place in places(document.content, words)]
    assert found, f"no file has {key}: every-key.yml shall"
    pairs = ((document.whole, document.outcome(without(document.content, place))) for document, place in found)
    if key in WITHOUT_EFFECT:
        assert all(whole == rest for whole, rest in pairs)
    elif key in UNSUPPORTED:
        assert any(whole.unapplied.keys() - rest.unapplied.keys() for whole, rest in pairs)
    else:
        # A warning is no decision.
        assert any(without_findings(whole) != without_findings(rest) for whole, rest in pairs), f"{key} is ignored"


def chapter(heading: str) -> str:
    """The tables under a heading of the page."""
    text = PAGE.read_text().partition(f"# {heading}\n")[2]
    return "\n".join(line for line in re.split(r"\n#+ ", text)[0].splitlines() if line.startswith("|"))


@pytest.mark.parametrize(
    ("section", "heading"),
    [
        ("service", "Services"),
        ("deploy", "deploy"),
        *((each, "Networks, volumes, secrets, configs") for each in ("network", "volume", "secret", "config")),
    ],
)
def test_the_page_names_every_key(section: str, heading: str) -> None:
    named = set(re.findall(r"[a-z0-9_]+", " ".join(re.findall(r"`([^`]*)`", chapter(heading)))))
    elsewhere = {"deploy", "extends", "profiles", "resources"}
    known = {key for key in SCHEMA["$defs"][section]["properties"] if not key.startswith("x-")}
    assert known - named - elsewhere == set()


@pytest.mark.parametrize(("support", "decided"), [("refused", UNSUPPORTED), ("no effect", WITHOUT_EFFECT)])
def test_the_page_has_each_decision(support: str, decided: set[str]) -> None:
    rows = " ".join(line for line in PAGE.read_text().splitlines() if re.match(rf"\|[^|]*\| \**{support}", line))
    named = set(re.findall(r"[a-z0-9_]+", " ".join(re.findall(r"`([^`]*)`", rows))))
    assert {key.rpartition(".")[2] for key in decided} - named == set()
