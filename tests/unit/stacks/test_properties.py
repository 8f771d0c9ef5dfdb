"""Properties of all Compose files: no tracebacks, idempotent `config`, and specs that the managers accept."""

import json
from contextlib import suppress
from typing import Any

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from flota.manager.operations.rules import check_network, check_service
from flota.rpc.errors import Unsupported
from flota.specs.rules.container import check_file
from flota.stacks.compose.loading import Source, load
from flota.stacks.compose.merging import merge
from flota.stacks.compose.reading import read_document
from flota.stacks.compose.tree import Map, copy
from flota.stacks.compose.writing import to_yaml
from flota.stacks.errors import ComposeError
from flota.stacks.model import Stack
from flota.stacks.translation.stack import translate
from tests.examples import fewer
from tests.unit.stacks.helpers import plain
from tests.unit.stacks.trees import ANYTHING, DOCUMENTS, NEARLY, NOISE
from tests.unit.stacks.written import ENVIRONMENT, written

pytestmark = pytest.mark.slow


def loaded(*texts: str) -> Stack:
    project = load([Source("c.yml", text) for text in texts], "/nowhere", ENVIRONMENT, name="s")
    return translate(project, "s")


def only_compose_errors(*texts: str) -> None:
    """Assert that the files load or are refused with a one-line error."""
    said = "x"
    try:
        loaded(*texts)
    except ComposeError as error:
        said = str(error)
    assert said.strip()
    assert "\n" not in said


@given(NOISE)
def test_noise_is_refused_in_one_line(text: str) -> None:
    only_compose_errors(text)


@given(NEARLY)
def test_nearly_valid_files_raise_only_compose_errors(tree: Any) -> None:
    only_compose_errors(written(tree))


@fewer()
@given(DOCUMENTS, NEARLY)
def test_merging_nearly_valid_files_raises_only_compose_errors(one: Any, two: Any) -> None:
    only_compose_errors(written(one), written(two))


@fewer()
@given(DOCUMENTS, NEARLY)
def test_loading_without_interpolation_raises_only_compose_errors(one: Any, two: Any) -> None:
    with suppress(ComposeError):
        sources = [Source("c.yml", written(tree)) for tree in (one, two)]
        to_yaml(load(sources, "/nowhere", {}, with_variables=False).tree, escape=False)


@fewer()
@given(DOCUMENTS)
def test_config_is_idempotent_and_preserves_the_specs(tree: Any) -> None:
    text = written(tree)
    try:
        project = load([Source("c.yml", text)], "/nowhere", ENVIRONMENT, name="s")
        stack = translate(project, "s")
    except ComposeError:
        assume(False)
    once = to_yaml(project.tree)
    again = load([Source("config", once)], "/elsewhere", {}, name="s")
    assert to_yaml(again.tree) == once
    second = translate(again, "s")
    assert {each.annotations.name: each for each in second.services} == {
        each.annotations.name: each for each in stack.services
    }
    assert second.networks == stack.networks


@fewer()
@given(DOCUMENTS)
def test_translated_specs_pass_the_managers_validation(tree: Any) -> None:
    try:
        stack = loaded(written(tree))
    except ComposeError:
        assume(False)
    for service in stack.services:
        with suppress(Unsupported):
            check_service(service)
        for secret in service.task.container.secrets:
            check_file("secret", secret.file)
        for config in service.task.container.configs:
            check_file("config", config.file)
    for network in stack.networks:
        with suppress(Unsupported):
            check_network(network)


@given(st.dictionaries(st.sampled_from("abcd"), ANYTHING, max_size=4))
def test_yaml_output_round_trips(tree: Any) -> None:
    assume('"": ' not in json.dumps(tree))  # A key that is empty is refused.
    text = to_yaml(tree, escape=False)
    assert plain(read_document(text, "c.yml")) == tree


@fewer()
@given(DOCUMENTS)
def test_merging_a_file_with_itself_changes_nothing(tree: Any) -> None:
    text = written(tree)
    try:
        project = load([Source("c.yml", text)], "/nowhere", ENVIRONMENT, name="s")
    except ComposeError:
        assume(False)
    for service in project.tree["services"].values():
        preferences = service.get("deploy", {}).get("placement", {}).get("preferences", [])
        # Merging removes duplicate entries, so skip files that have any.
        assume(len({one["spread"] for one in preferences}) == len(preferences))
    for network in project.tree.get("networks", {}).values():
        subnets = [pool.get("subnet") for pool in ((network or {}).get("ipam") or {}).get("config", [])]
        assume(len(set(subnets)) == len(subnets))
    twice = load([Source("c.yml", text)] * 2, "/nowhere", ENVIRONMENT, name="s")
    assert to_yaml(twice.tree) == to_yaml(project.tree)
    services: Map = project.tree["services"]
    for name, service in services.items():
        assert merge(copy(service), copy(service), ("services", name)) == service


@pytest.mark.parametrize("size", [2_000])
def test_a_long_dependency_chain_is_loaded_in_order(size: int) -> None:
    text = "services:\n" + "".join(f"  s{n}: {{image: x, depends_on: [s{max(0, n - 1)}]}}\n" for n in range(1, size))
    text += "  s0: {image: x}\n"
    stack = loaded(text)
    assert [service.annotations.name for service in stack.services] == [f"s_s{n}" for n in range(size)]
