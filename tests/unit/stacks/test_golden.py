"""Compare `stack config` of whole projects with the files in golden/. FLOTA_GOLDEN=1 regenerates them.

The specs of the same projects must also pass the control API's validation.
"""

import os
from contextlib import suppress
from pathlib import Path

import pytest

from flota.manager.operations.rules import check_file_spec, check_network, check_service
from flota.rpc.errors import Unsupported
from flota.stacks.compose.loading import Source, load
from flota.stacks.compose.writing import to_yaml
from flota.stacks.translation.stack import translate
from tests.unit.stacks.projects import CASES, FILES, GOLDEN, Case

by_name = pytest.mark.parametrize("case", CASES, ids=[case.name for case in CASES])


@by_name
def test_config_matches_the_golden_file(case: Case) -> None:
    project = case.load()
    stack = translate(project, "shop")
    text = to_yaml(project.tree) + "".join(f"# Warning: {warning}\n" for warning in stack.warnings)
    text = text.replace(str(FILES), "FILES")
    golden = GOLDEN / f"{case.name}.yml"
    if os.environ.get("FLOTA_GOLDEN"):
        golden.parent.mkdir(exist_ok=True)
        golden.write_text(text)
    assert text == golden.read_text()


def test_every_golden_file_has_a_case() -> None:
    assert {file.stem for file in GOLDEN.iterdir()} == {case.name for case in CASES}


@pytest.mark.slow
@by_name
def test_config_is_idempotent_and_translates_to_the_same_specs_as_the_files(case: Case) -> None:
    project = case.load()
    once = to_yaml(project.tree)
    again = load([Source("config", once)], str(FILES), case.environment, name="shop")
    assert to_yaml(again.tree) == once
    assert not again.warnings
    first, second = translate(project, "shop"), translate(again, "shop")
    assert {each.annotations.name: each for each in second.services} == {
        each.annotations.name: each for each in first.services
    }
    assert second.secrets == first.secrets
    assert second.configs == first.configs


@by_name
def test_the_specs_pass_the_control_apis_validation(case: Case) -> None:
    stack = translate(case.load(), "shop")
    for service in stack.services:
        # A valid spec may still use a feature that flota does not support.
        with suppress(Unsupported):
            check_service(service)
    for network in stack.networks:
        with suppress(Unsupported):
            check_network(network)
    for secret in stack.secrets:
        check_file_spec("secret", secret)
    for config in stack.configs:
        check_file_spec("config", config)


def test_the_microservices_example_is_valid_without_warnings(tmp_path: Path) -> None:
    example = Path(__file__).parents[3] / "stacks/examples/microservices/compose.yml"
    stack = translate(load([Source("compose.yml", example.read_text())], str(example.parent), {}), "shop")
    assert [service.annotations.name for service in stack.services]
    assert stack.warnings == []
    for service in stack.services:
        check_service(service)
