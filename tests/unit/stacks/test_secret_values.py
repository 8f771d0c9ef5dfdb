"""Generated secrets, secrets in variables, and variables from encrypted files, from a Compose file to its plan."""

from pathlib import Path

import pytest

from flota.specs.access.ownership import FINGERPRINT
from flota.specs.versions import OBJECT
from flota.stacks.changes import REMOVE, deploy_changes, mark_secrets, removal_changes
from flota.stacks.compose.files import read_text, reading_through
from flota.stacks.compose.loading import Source, load
from flota.stacks.encrypted_variables import hide_variables
from flota.stacks.errors import ComposeError
from flota.stacks.lint import find_all
from flota.stacks.model import Stack, StackState
from flota.stacks.plan import plan
from flota.stacks.records import trim
from flota.stacks.translation.objects import use_sources
from flota.stacks.translation.stack import translate
from flota.stacks.versions import GENERATED
from flota.v1.objects_pb2 import Secret
from tests.unit.stacks.helpers import project, refusal, stack
from tests.unit.stacks.plans import between, state_after


def file(secret: str) -> str:
    return f"services: {{web: {{image: x, secrets: [db]}}}}\nsecrets: {{db: {{{secret}}}}}"


GENERATING = file("x-generate: true")


@pytest.mark.parametrize(("value", "length"), [("true", 32), ("{}", 32), ("{length: 12}", 12)])
def test_the_client_asks_for_a_length_and_sends_no_value(value, length):
    made = stack(file(f"x-generate: {value}"))
    changes = deploy_changes(plan(made, StackState()), made)
    mark_secrets(changes)
    [secret] = [one.secret for one in changes if one.kind == "secret"]
    assert (secret.generate_length, secret.data, FINGERPRINT in secret.annotations.labels) == (length, b"", False)


@pytest.mark.parametrize(
    ("secret", "why"),
    [
        ("x-generate: {length: 7}", "secrets.db.x-generate.length"),
        ("x-generate: {lenght: 9}", "length"),
        ("x-generate: true, content: a, file: b", "cannot both give the content"),
        ("x-generate: false", "where does its content come from"),
    ],
)
def test_invalid_x_generate_settings_are_refused(secret, why):
    assert why in refusal(file(secret))


@pytest.mark.parametrize("source", ["file: ./missing", "environment: UNSET", "content: a"])
def test_a_source_beside_x_generate_is_not_read(source):
    assert stack(file(f"x-generate: true, {source}")).secrets == stack(GENERATING).secrets
    assert between(file("content: b"), file(f"x-generate: true, {source}")).changes[0].action == "change"


def test_a_take_over_stores_the_source_of_a_generated_secret_unless_the_secret_exists():
    text = file("x-generate: true, content: a")
    made = stack(text)
    use_sources(made.name, made.secrets, project(text))
    [secret] = [one.secret for one in deploy_changes(plan(made, StackState()), made) if one.kind == "secret"]
    assert (secret.generate_length, secret.data, GENERATED in secret.annotations.labels) == (0, b"a", True)
    assert plan(stack(text), state_after(made)).changes == []
    assert plan(made, state_after(stack(GENERATING))).changes == []
    missing = file("x-generate: true, environment: UNSET")
    with pytest.raises(ComposeError, match="UNSET is not set"):
        use_sources(made.name, stack(missing).secrets, project(missing))


def test_a_variable_may_refer_only_to_the_services_own_secrets():
    said = refusal("services:\n  web:\n    image: x\n    environment:\n      A: a\n      B: '{{secret \"db\"}}'")
    assert said.startswith("c.yml:6: services.web.environment.B: 'db': it is not among the service's secrets")


@pytest.mark.parametrize("value", ['{{secret "db" | urlencod}}', "{{secret db}}", '{{secrets "db"}}'])
def test_a_mistyped_reference_is_refused_before_it_is_deployed(value):
    assert "' not defined" in refusal(GENERATING.replace("image: x", f"image: x, environment: {{A: '{value}'}}"))


def test_a_reference_in_a_hostname_is_refused():
    assert "' not defined" in refusal(GENERATING.replace("image: x", "image: x, hostname: '{{secret \"db\"}}'"))


def test_a_post_start_variable_is_not_a_template():
    hook = "post_start: [{command: x, environment: {A: '{{name}} {{'}}]"
    [spec] = stack(GENERATING.replace("image: x", f"image: x, {hook}")).services
    assert spec.task.container.post_start[0].env == ["A={{name}} {{"]


@pytest.mark.parametrize(
    "keys", ["command: %s", "healthcheck: {test: %s}", "pre_stop: [{command: %s}]", "x-flota: {release_command: %s}"]
)
def test_a_reference_in_a_command_causes_a_warning(keys):
    [warning] = stack(GENERATING.replace("image: x", "image: x, " + keys % "'redis --pass {{secret \"db\"}}'")).warnings
    assert "only variables are filled in" in warning


def test_an_existing_secret_is_never_regenerated():
    differs = {"same_secret": lambda secret, spec: False}
    assert between(GENERATING, file("x-generate: {length: 64}"), **differs).changes == []
    [step] = between(file("content: a"), GENERATING, **differs).changes
    assert (step.spec.generate_length, step.note) == (0, "it exists, so it keeps its value and none is generated")


def test_a_generated_secret_survives_pruning_removal_and_a_newer_version():
    pruned = between(GENERATING, "services: {web: {image: x}}", prune=True)
    assert [(step.kind, step.action) for step in pruned.steps if step.kind == "secret"] == [("secret", "keep")]
    state = state_after(stack(GENERATING))
    newer = Secret(id="2", spec={"annotations": {"name": "s_db.2", "labels": {OBJECT: "s_db"}}})
    state.secrets = {**state.secrets, "s_db.2": newer}
    removed = [one.name for one in removal_changes(state, False) if one.action == REMOVE and one.kind == "secret"]
    assert (removed, trim([], state).unneeded) == (["s_db.2"], [])
    assert plan(stack(GENERATING), state).changes == []
    assert GENERATED in state.secrets["s_db"].spec.annotations.labels


@pytest.mark.parametrize(
    ("variable", "advice"),
    [
        ("PGPASSWORD: a", '{{secret "NAME"}}'),
        ("DJANGO_SECRET_KEY: a", "x-generate"),
        ("URL: 'redis://:a@cache'", '{{secret "NAME" | urlencode}}'),
        ("PASSWORD: '{{secret \"db\"}}'", ""),
        ("URL: 'pg://app:{{secret \"db\"}}@db:5432/app'", ""),
        ("URL: 'https://example.com:443/a@b'", ""),
    ],
)
def test_lint_suggests_secrets_for_plaintext_passwords(variable, advice):
    text = GENERATING.replace("image: x", f"image: 'x:1', environment: {{{variable}}}")
    assert [advice in one.text for one in find_all(project(text), [])] == [True] * bool(advice)


def read_encrypted(folder: Path, files: dict[str, str], name: str = "s") -> Stack:
    """A file counts as encrypted if it begins with `!`."""
    for path, text in files.items():
        (folder / path).write_text(text)
    with reading_through(str, lambda path, data: data.removeprefix(b"!")):
        loaded = load([Source("c.yml", read_text(str(folder / "c.yml")))], str(folder), {}, name=name)
        warnings = hide_variables(loaded.tree, name)
        made = translate(loaded, name)
    made.warnings += warnings
    return made


def web(keys: str) -> str:
    return f"services: {{web: {{image: x, {keys}}}}}"


@pytest.mark.parametrize(
    ("files", "value"),
    [
        ({"c.yml": web("env_file: e"), "e": '!A="sesame\\n"'}, "sesame\n"),
        ({"c.yml": web("env_file: [{path: e, format: raw}]"), "e": "!A='sesame"}, "'sesame"),
        ({"c.yml": web("env_file: e"), "e": "A=x$B", ".env": "!B=sesame"}, "xsesame"),
        ({"c.yml": web("env_file: e"), "e": "A", ".env": "!A=sesame"}, "sesame"),
        ({"c.yml": web("environment: [A]"), ".env": "!A=sesame"}, "sesame"),
        ({"c.yml": web("environment: ['A=x${C:-$B}']"), ".env": "!B=sesame"}, "xsesame"),
        ({"c.yml": web("environment: {A: '${B:?}'}"), ".env": "!B=sesame{{"}, "sesame{{"),
        ({"c.yml": web("environment: [A]"), ".env": "!A=se{{sa}}me"}, "se{{sa}}me"),
        ({"c.yml": "!---\n" + web("environment: {A: sesame}")}, "sesame"),
        ({"c.yml": "include: [i.yml]", "i.yml": "!" + web("environment: [A=sesame]")}, "sesame"),
        (
            {"c.yml": web("extends: {file: i.yml, service: web}"), "i.yml": "!" + web("environment: {A: 12345}")},
            "12345",
        ),
    ],
)
def test_a_variable_from_an_encrypted_file_becomes_a_secret(tmp_path, files, value):
    made = read_encrypted(tmp_path, files)
    [secret], [spec] = made.secrets, made.services
    assert (secret.annotations.name, secret.data.decode(), secret.template_driver) == ("s_env.A", f"{value}\n", "")
    assert spec.task.container.env == ['A={{secret "env.A"}}']
    assert (value.strip() in str(spec), made.warnings) == (False, [])


def test_other_variables_stay_and_services_share_equal_values(tmp_path):
    text = """services:
      one: {image: x, env_file: e, environment: {OPEN: "1", OWN: "1$A"}}
      two: {image: x, env_file: e, environment: {OWN: "2$A{{.Task.Slot}}"}}"""
    made = read_encrypted(tmp_path, {"c.yml": text, "e": "!A=1", ".env": "!A=1"})
    drivers = {one.annotations.name: one.template_driver for one in made.secrets}
    assert drivers == {"s_env.A": "", "s_env.one.OWN": "", "s_env.two.OWN": "golang"}
    assert "OPEN=1" in made.services[0].task.container.env


@pytest.mark.parametrize(("name", "variable"), [("s" * 55, "A"), ("s", "A" * 70), ("s", "A_"), ("s", "a[0]")])
def test_every_variable_gets_a_valid_secret(tmp_path, name, variable):
    made = read_encrypted(tmp_path, {"c.yml": web("env_file: e"), "e": f"!{variable}="}, name)
    assert [one.data for one in made.secrets] == [b"\n"]


def test_a_secret_of_the_file_is_not_overwritten(tmp_path):
    with pytest.raises(ComposeError, match="the encrypted variable A needs this name"):
        read_encrypted(tmp_path, {"c.yml": web("env_file: e") + "\nsecrets: {env.A: {content: a}}", "e": "!A=1"})


@pytest.mark.parametrize(
    ("mark", "variables"), [("", "[A]"), ("", "{A: $A}"), ("!", "{A: sesame}")], ids=["name", "value", "file"]
)
def test_an_encrypted_value_is_a_secret_in_pre_start_and_a_warning_in_other_hooks(tmp_path, mark, variables):
    hook = f"[{{command: c, environment: {variables}}}]"
    files = {"c.yml": mark + web(f"environment: [A], pre_start: {hook}, pre_stop: {hook}"), ".env": "!A=sesame"}
    made = read_encrypted(tmp_path, files)
    container, [warning] = made.services[0].task.container, made.warnings
    assert (container.pre_start[0].env, len(container.secrets)) == (['A={{secret "env.A"}}'], 1)
    assert warning.startswith("c.yml:1: services.web.pre_stop[0].environment.A: this encrypted value cannot")


def test_a_pre_start_step_may_have_a_different_value_than_its_service(tmp_path):
    keys = "environment: [A], pre_start: [{command: c, environment: {A: 2$A}}]"
    made = read_encrypted(tmp_path, {"c.yml": web(keys), ".env": "!A=1"})
    values = {one.annotations.name: one.data for one in made.secrets}
    assert values == {"s_env.web.A": b"1\n", "s_env.web.pre_start.0.A": b"21\n"}


def test_an_encrypted_value_that_stays_in_the_spec_causes_a_warning(tmp_path):
    [warning] = read_encrypted(
        tmp_path, {"c.yml": web("labels: {a: $A}, command: run $A"), ".env": "!A=sesame"}
    ).warnings
    assert warning.startswith("c.yml:1: services.web.labels.a: viewers can read this value of an encrypted file")
