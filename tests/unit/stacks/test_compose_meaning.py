"""Lines that mean something else to Compose than to Swarm."""

import pytest

from flota.templates import Template
from tests.unit.stacks.helpers import refusal, stack

WEB = "services: {web: {image: x, %s}}\nvolumes: {data: }"


@pytest.mark.parametrize("value", ["a.node/{{ .Device }}/{{ .Kind }}", "(uid={{username}})", "a{{{b", "{{{{- x }}"])
def test_an_applications_own_template_syntax_is_passed_through_with_a_warning(value: str) -> None:
    made = stack(WEB % f"environment: {{A: '{value}'}}")
    assert Template(made.services[0].task.container.env[0], literal=True).render({}) == f"A={value}"
    assert made.warnings == ["c.yml:1: service web: A is not a template of flota, so it is passed as written"]


@pytest.mark.parametrize("value", ["{{.Task.Slo}}", "{{.task.slot}}", "{{.Node.ID", "{{secret db}}", '{{secert "a"}}'])
def test_a_mistyped_template_is_refused(value: str) -> None:
    assert "not a valid template" in refusal(WEB % f"environment: {{A: '{value}'}}")


def test_only_an_anonymous_volume_warns_that_its_data_is_not_kept() -> None:
    (warning,) = stack(WEB % "volumes: [/sessions, 'data:/data']").warnings
    assert "anonymous volume at /sessions" in warning
