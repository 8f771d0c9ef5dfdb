"""Deploy plans, with changes expressed as Compose keys."""

from typing import Any

import pytest
from hypothesis import assume, given

from flota.specs.defaults import with_defaults
from flota.stacks.compose.loading import load
from flota.stacks.errors import ComposeError
from flota.stacks.model import StackState
from flota.stacks.plan import Change, plan
from flota.stacks.translation.stack import translate
from tests.examples import fewer
from tests.unit.stacks.helpers import stack
from tests.unit.stacks.plans import between, changes, state_after, web
from tests.unit.stacks.projects import CASES, Case
from tests.unit.stacks.trees import DOCUMENTS
from tests.unit.stacks.written import ENVIRONMENT, written


@pytest.mark.parametrize("case", CASES, ids=[case.name for case in CASES])
def test_a_deployed_example_stack_has_an_empty_plan(case: Case) -> None:
    wanted = translate(case.load(), "shop")
    made = plan(wanted, state_after(wanted))
    assert made.changes == []
    assert {step.action for step in made.steps} == {"same"}


@pytest.mark.slow
@fewer()
@given(DOCUMENTS)
def test_a_deployed_generated_stack_has_an_empty_plan(tree: Any) -> None:
    from flota.stacks.compose.loading import Source

    try:
        wanted = translate(load([Source("c.yml", written(tree))], "/nowhere", ENVIRONMENT, name="s"), "s")
    except ComposeError:
        assume(False)
    assert plan(wanted, state_after(wanted)).changes == []


def test_a_first_deploy_creates_every_object() -> None:
    text = (
        "services: {b: {image: x, secrets: [s], configs: [c]}, a: {image: y}}\n"
        "secrets: {s: {content: x}}\nconfigs: {c: {content: y}}"
    )
    made = plan(stack(text), StackState())
    assert [(step.kind, step.name, step.action) for step in made.steps] == [
        ("network", "s_default", "create"), ("secret", "s_s", "create"), ("config", "s_c", "create"),
        ("service", "s_a", "create"), ("service", "s_b", "create"),
    ]  # fmt: skip
    assert {change.key: change.new for change in made.steps[3].changes}["image"] == "y"


@pytest.mark.parametrize(
    ("old", "new", "expected", "restarts"),
    [
        ("environment: {A: 1, B: 1}", "environment: {A: 2, C: 3}",
         [("environment.A", "1", "2"), ("environment.B", "1", None), ("environment.C", None, "3")], True),
        ("deploy: {replicas: 2}", "deploy: {replicas: 3}", [("deploy.replicas", "2", "3")], False),
        ("", "deploy: {update_config: {delay: 5s}}", [("deploy.update_config.delay", None, "5s")], False),
        ("", "deploy: {labels: {a: b}}", [("deploy.labels.a", None, "b")], False),
        ("", "labels: {a: b}", [("labels.a", None, "b")], True),
        ("", "deploy: {placement: {constraints: [node.role==worker]}}",
         [("deploy.placement.constraints", None, '["node.role==worker"]')], False),
        ("command: [a, b]", "command: [a, c]", [("command", '["a", "b"]', '["a", "c"]')], True),
        ("ports: ['80:80']", "ports: ['80:80', '53:53/udp']",
         [("ports[53:53/udp].mode", None, "ingress"), ("ports[53:53/udp].protocol", None, "udp"),
          ("ports[53:53/udp].published", None, "53"), ("ports[53:53/udp].target", None, "53")], True),
        ("volumes: [v:/a]", "volumes: [v:/a:ro]", [("volumes[/a].read_only", None, "true")], True),
        ("mem_limit: 64m", "mem_limit: 128m", [("deploy.resources.limits.memory", "67108864", "134217728")], True),
        ("stop_grace_period: 10s", "stop_grace_period: 20s", [("stop_grace_period", None, "20s")], True),
        ("networks: [default]", "networks: [default, n]",
         [("networks.s_n", None, "{}")], True),
        ("healthcheck: {test: a}", "healthcheck: {disable: true}",
         [("healthcheck.disable", None, "true"), ("healthcheck.test", '["CMD-SHELL", "a"]', None)], True),
    ],
)  # fmt: skip
def test_changes_are_listed_key_by_key(old: str, new: str, expected: list[Any], restarts: bool) -> None:
    assert changes(old, new) == (expected, restarts)


def test_a_changed_image_restarts_the_tasks() -> None:
    made = between("services: {web: {image: 'x:1'}}", "services: {web: {image: 'x:2'}}")
    (step,) = made.changes
    assert [(each.key, each.old, each.new) for each in step.changes] == [("image", "x:1", "x:2")]
    assert step.restarts


def test_resolve_image_changed_keeps_a_pinned_image() -> None:
    wanted = stack("services: {web: {image: 'x:1'}}")
    present = state_after(wanted)
    present.services["s_web"].spec.task.container.image = "x:1@sha256:" + "a" * 64
    present.services["s_web"].spec.task.force_update = 3
    assert plan(wanted, present, resolve_image="changed").changes == []
    (step,) = plan(wanted, present).changes
    assert [change.key for change in step.changes] == ["image"]


def test_objects_dropped_from_the_files_are_removed_only_with_prune() -> None:
    old = (
        "services: {a: {image: x}, b: {image: x, secrets: [s], networks: [n]}}\n"
        "secrets: {s: {content: x}}\nnetworks: {n: }"
    )
    new = "services: {a: {image: x}}"
    made = between(old, new)
    assert made.changes == []
    assert [(step.kind, step.name) for step in made.steps if step.action == "keep"] == [
        ("service", "s_b"), ("network", "s_n"), ("secret", "s_s"),
    ]  # fmt: skip
    assert [(step.kind, step.name, step.action) for step in between(old, new, prune=True).changes] == [
        ("service", "s_b", "remove"), ("network", "s_n", "remove"), ("secret", "s_s", "remove"),
    ]  # fmt: skip


def test_immutable_objects_are_kept_rotated_or_refused() -> None:
    old = (
        "services: {a: {image: x, networks: [n], secrets: [s]}}\n"
        "networks: {n: }\nconfigs: {c: {content: x}}\nsecrets: {s: {content: x}}"
    )
    new = old.replace("{n: }", "{n: {internal: true}}").replace(
        "configs: {c: {content: x}}", "configs: {c: {content: y}}"
    )
    made = between(old, new, same_secret=lambda secret, spec: False)
    assert [(step.kind, step.action, step.note) for step in made.steps if step.action != "same"] == [
        ("network", "keep", "it stays as it is, although the file says something else about internal"),
        ("secret", "change", "its content differs: s_s.2 is made of it"),
        ("config", "change", "its content differs: s_c.2 is made of it"),
        ("service", "change", ""),
    ]
    config, service = (step for step in made.steps if step.kind in ("config", "service"))
    assert [(each.key, each.old, each.new) for each in config.changes] == [("content", "x", "y")]
    assert [(each.key, each.old, each.new) for each in service.changes] == [("secrets[s].source", "s_s", "s_s.2")]
    assert service.restarts
    made = between("services: {a: {image: x}}", "services: {a: {image: x, deploy: {mode: global}}}")
    assert [(step.action, step.changes[0].old, step.changes[0].new) for step in made.changes] == [
        ("refuse", "replicated", "global")
    ]


@pytest.mark.parametrize("placement", ["{constraints: []}", "{preferences: [{spread: node.id}]}", "{}"])
def test_a_placement_without_effect_equals_no_placement(placement: str) -> None:
    said = stack(f"services: {{web: {{image: x, deploy: {{placement: {placement}}}}}}}").services[0]
    assert with_defaults(said) == with_defaults(stack("services: {web: {image: x}}").services[0])


@pytest.mark.parametrize("more", ["", "deploy: {replicas: 3}", "deploy: {placement: {constraints: [node.id==x]}}"])
def test_a_plan_says_why_it_replaces_the_tasks_of_a_service_that_was_labelled_by_hand(more: str) -> None:
    state = state_after(stack(web("")))
    (service,) = state.services.values()
    label = service.spec.task.container.labels.pop("com.docker.stack.namespace")
    (step,) = plan(stack(web(more)), state).changes
    assert step.restarts
    assert Change("spec.task.container.labels.com.docker.stack.namespace", None, label) in step.changes


def test_a_change_outside_the_compose_keys_is_shown_by_its_spec_path() -> None:
    state = state_after(stack(web("")))
    (service,) = state.services.values()
    del service.spec.annotations.labels["com.docker.stack.image"]
    (step,) = plan(stack(web("")), state).changes
    assert step.changes == (Change("spec.annotations.labels.com.docker.stack.image", None, "x:1"),)
    assert not step.restarts
    assert not step.changes[0].is_of_compose
