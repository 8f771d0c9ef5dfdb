"""The limits of a Compose project bound its total, however the work is spread over files, aliases and variables."""

from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

import pytest

from flota.stacks import sops
from flota.stacks.compose import limits
from flota.stacks.compose.loading import Project, Source, load, read_source
from flota.stacks.compose.tree import Place
from flota.stacks.editing import Deployed, read_edited
from flota.stacks.errors import ComposeError
from flota.stacks.lint import line_of, oversized
from flota.stacks.translation.stack import translate
from flota.v1.stack_pb2 import StackSource

type Files = dict[str, str]
APP = "services: {app: {image: a}}\n"
LONG = "a" * 100_000


def loaded(folder: Path, files: Files) -> Project:
    for name, text in files.items():
        (folder / name).write_text(text)
    return load([read_source(str(folder / "c.yml"))], str(folder), {"LONG": LONG})


def services(count: int, body: str) -> str:
    return "services:\n" + "".join(f"  s{number}: {body}\n" for number in range(count))


def chain(steps: int, order: Callable[[list[str]], list[str]]) -> Files:
    lines = [f"  s{number}: {{extends: s{number + 1}}}\n" for number in range(steps)]
    return {"c.yml": "services:\n" + "".join(order([*lines, f"  s{steps}: {{image: a}}\n"]))}


def nested(levels: int, copies: int = 1) -> Files:
    names = ["c.yml", *(f"{number}.yml" for number in range(levels))]
    files = {name: f"include: {[inner] * copies}\n" for name, inner in pairwise(names)}
    return files | {names[-1]: APP}


def uses(count: int, body: str, **files: str) -> Files:
    return {"c.yml": f"x-long: &long {LONG}\n{services(count, body)}", **files}


TEXT = "33,554,432 characters after"
# The project of a given size, a size that loads, one that does not, and the refusal.
CASES: dict[str, tuple[Callable[[int], Files], int, int, str]] = {
    "documents": (lambda n: {"c.yml": f"---\n{APP}" * n}, 100, 1001, "1,000 Compose files and YAML documents"),
    "repeated includes": (lambda n: nested(n, copies=2), 3, 10, "1,000 Compose files and YAML documents"),
    "nested includes": (nested, 20, 21, "included more than 20 levels deep"),
    "text of all files": (lambda n: {"c.yml": f"include: [a]\n#{LONG}", "a": APP + "#" * n}, 9, 4 << 20, "4,194,304"),
    "a chain of extends": (lambda n: chain(n, list), 100, 1500, "more than 100 steps"),
    "a chain from its end": (lambda n: chain(n, lambda lines: lines[::-1]), 100, 101, "more than 100 steps"),
    "a key": (lambda n: {"c.yml": f"{APP}? x-{'a' * (n - 2)}\n: 1"}, 1024, 1025, "more than 1,024 characters"),
    "text behind aliases": (lambda n: uses(n, "{image: a, user: *long}"), 300, 340, TEXT),
    "text in variables": (lambda n: uses(n, "{image: a, user: $LONG}"), 300, 340, TEXT),
    "variables passed by name": (lambda n: uses(n, "{image: a, environment: [LONG]}"), 300, 340, TEXT),
    "text in env files": (lambda n: uses(n, "{image: a, env_file: e}", e=f"A={LONG}"), 300, 340, TEXT),
    "names in env files": (lambda n: uses(n, "{image: a, env_file: e}", e="LONG"), 300, 340, TEXT),
    "text in .env": (lambda n: {"c.yml": APP, ".env": "A=$LONG\n" * n}, 300, 340, TEXT),
    "text in extends": (
        lambda n: uses(n, "{extends: {file: b, service: s0}}", b=services(1, "{image: a, user: $LONG}")),
        300,
        340,
        TEXT,
    ),
    "values in extends": (
        lambda n: {"c.yml": services(n, "{extends: b}") + f"  b: {{image: a, x-a: {[1] * 2000}}}"},
        10,
        100,
        "200,000 values",
    ),
    "a command": (lambda n: uses(1, f"{{image: a, command: {'a' * n}}}"), 1000, 131_073, "more than 131,072"),
    "all commands": (lambda n: uses(n, "{image: a, command: *long}"), 1, 11, "1,048,576 characters in commands"),
    "ports": (lambda n: uses(n, "{image: a, ports: ['49152-65535:49152-65535']}"), 1, 7, "100,000 ports"),
    "what a range of ports repeats": (
        lambda n: uses(1, f"{{image: a, ports: [{{target: 80, published: 1-1000, x-a: {[1] * n}}}]}}"),
        3,
        300,
        "200,000 values",
    ),
    "lines": (lambda n: {"c.yml": APP, ".env": "A=1\n" * n}, 1000, 200_001, "200,000 lines in env files"),
    "signs": (lambda n: {"c.yml": APP, ".env": "A=" + "$$" * n}, 1000, 250_001, "500,000 dollar signs"),
}


@pytest.mark.parametrize("case", CASES)
def test_a_project_loads_below_a_limit_and_is_refused_above_it(case: str, tmp_path: Path) -> None:
    project, below, above, refusal = CASES[case]
    assert loaded(tmp_path, project(below)).tree["services"]
    with pytest.raises(ComposeError, match=refusal):
        loaded(tmp_path, project(above))


def test_the_values_of_all_documents_count_together(tmp_path: Path) -> None:
    with limits.limited():
        limits.spend(limits.NODES, limits.NODES.most - 20, Place(""))
        assert loaded(tmp_path, {"c.yml": APP}).tree["services"]
        with pytest.raises(ComposeError, match="60,000 keys and values"):
            loaded(tmp_path, {"c.yml": f"{APP}---\n{APP}"})


def test_the_contents_of_all_configs_count_together(tmp_path: Path) -> None:
    def project(count: int) -> Project:
        configs = "".join(f"  c{number}: {{environment: LONG}}\n" for number in range(count))
        return loaded(tmp_path, {"c.yml": f"{APP}configs:\n{configs}"})

    assert len(translate(project(10), "s").configs) == 10
    with pytest.raises(ComposeError, match="bytes in secrets and configs"):
        translate(project(1350), "s")


def test_a_file_counts_once_for_all_services_that_extend_it(tmp_path: Path) -> None:
    plain = "  own: {extends: {file: a, service: s0}}"
    files = {
        "c.yml": services(400, "{extends: {file: a, service: s0}, dns: [1.1.1.1]}") + plain,
        "a": services(1, "{extends: {file: b, service: s0}}"),
        "b": services(1, "{extends: {file: c, service: s0}}"),
        "c": services(1, "{image: a, dns: [9.9.9.9]}"),
    }
    made = loaded(tmp_path, files).tree["services"]
    assert made["s399"]["dns"] == ["9.9.9.9", "1.1.1.1"]
    assert made["own"]["dns"] == ["9.9.9.9"]


def test_a_stack_whose_stored_source_exceeds_the_limits_can_be_edited() -> None:
    stored = f"{APP}x-a: &a {LONG}\nx-b: [{'*a, ' * 400}]\n"
    assert read_edited("s", APP, Deployed(StackSource(text=stored))).services
    with pytest.raises(ComposeError, match=TEXT):
        read_edited("s", stored, Deployed())


def test_a_block_of_text_keeps_its_last_line_break_before_the_next_document() -> None:
    text = f"configs:\n  c:\n    content: |\n      a\n---\n{APP}"
    assert load([Source("c.yml", text)], "/none", {}).tree["configs"]["c"]["content"] == "a\n"


def test_a_template_counts_for_each_service(tmp_path: Path) -> None:
    def project(count: int, start: str) -> Project:
        return loaded(tmp_path, uses(count, f"{{image: a, environment: {{A: '{start}$LONG'}}}}"))

    assert translate(project(10, "{{.Task.Slot}}"), "s").services
    assert translate(project(11, ""), "s").services
    with pytest.raises(ComposeError, match="1,048,576 characters in values with templates"):
        translate(project(11, "{{.Task.Slot}}"), "s")


def test_an_env_file_counts_once_for_the_includes_that_share_it(tmp_path: Path) -> None:
    files = {f"{number}.yml": f"services: {{s{number}: {{image: $IMAGE}}}}" for number in range(150)}
    files["c.yml"] = f"include: {[*files, {'path': 'own.yml', 'env_file': 'own.env'}]}"
    files |= {"own.yml": "services: {own: {image: $OWN}}", "own.env": "OWN=b", ".env": "IMAGE=a\n" * 1400}
    made = loaded(tmp_path, files).tree["services"]
    assert (made["s149"]["image"], made["own"]["image"]) == ("a", "b")


@pytest.mark.parametrize(("names", "is_flagged"), [("AB", False), ("ABC", True)])
def test_lint_flags_a_spec_that_managers_refuse(names: str, is_flagged: bool, tmp_path: Path) -> None:
    project = loaded(tmp_path, uses(1, f"{{image: a, environment: {[f'{name}=$LONG' for name in names]}}}"))
    found = [line_of(finding) for finding in oversized(project, translate(project, "s"))]
    assert any("services.s0: the service's spec is too large" in line for line in found) == is_flagged


@pytest.mark.parametrize(
    ("text", "refusal"),
    [("a: [" + "1," * 60_000 + "]", "at most 60,000 keys"), ("a: " + "[" * 70, "60 levels"), ("a: ]", "not a valid")],
    ids=["large", "deep", "invalid"],
)
@pytest.mark.slow
def test_a_sops_file_past_a_limit_is_told_the_limit(text: str, refusal: str) -> None:
    with pytest.raises(ValueError, match=refusal):
        sops.decrypted(f"mac: ENC[AES256_GCM,\n{text}".encode(), "s.yaml", b"key")
