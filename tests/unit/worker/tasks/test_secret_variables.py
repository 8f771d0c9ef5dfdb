"""The value of a secret in a variable reaches the container, and nothing that the worker stores, sends or shows."""

from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from flota.v1.dispatcher_pb2 import AssignmentChange
from flota.v1.objects_pb2 import Task
from flota.v1.specs_pb2 import Hook
from flota.v1.types_pb2 import FileTarget
from flota.worker.runtime.container import BadContainer, ContainerError
from flota.worker.tasks.preparing import prepare, prepare_with_steps, renew_files
from flota.worker.tasks.template import as_it_runs, expanded, render_payload, with_secrets
from tests.unit.worker.node import Node, task, virtual
from tests.unit.worker.payloads import NODE, payloads


def service(*variables: str) -> Task:
    made = task()
    made.spec.container.env.extend(variables)
    made.spec.container.secrets.add(secret_id="secret1", secret_name="shop_db.2", file=FileTarget(name="db"))
    return made


def variables(one: Task, content: bytes) -> list[str]:
    return list(with_secrets(one, expanded(one, NODE), NODE, payloads(secret1=content)).spec.container.env)


@pytest.mark.parametrize(
    ("template", "content", "value"),
    [
        ('{{secret "db"}}', b"sesame\n", "sesame"),
        ('{{secret "db"}}', b" a\nb\n\n", " a\nb\n"),
        ('{{secret "db"}}', b"{{.Task.Slot}}", "{{.Task.Slot}}"),
        ('{{"db" | secret}}.{{.Task.Slot}}', b"a", "a.3"),
        ('pg://app:{{secret "db" | urlencode}}@db', "a b/+@:%é\n".encode(), "pg://app:a%20b%2F%2B%40%3A%25%C3%A9@db"),
    ],
)
def test_a_variable_gets_the_secret_without_one_final_newline(template, content, value):
    assert variables(service("A={{.Task.Slot}}", f"B={template}", "C"), content) == ["A=3", f"B={value}", "C"]


def test_a_variable_is_limited_to_the_size_that_execve_accepts():
    one = service('B={{secret "db"}}')
    assert len(variables(one, b"x" * ((128 << 10) - 3))[0]) == (128 << 10) - 1
    with pytest.raises(BadContainer, match="variable B: with its secret it has 128KiB or more"):
        variables(one, b"x" * ((128 << 10) - 2))


@pytest.mark.parametrize(
    ("template", "content", "why"),
    [
        ('{{secret "db"}}', b"sesame\0", "NUL character"),
        ('{{secret "db"}}', b"sesame\xff", "not UTF-8"),
        ('{{(secret "db").Field}}', b"sesame", "the reason is not shown"),
        ('{{range secret "db"}}{{end}}', b"sesame", "the reason is not shown"),
        ('{{secret "db" | urlencod}}', b"sesame", "did you mean 'urlencode'"),
    ],
)
def test_an_error_names_the_variable_or_secret_and_quotes_no_value(template, content, why):
    with pytest.raises(BadContainer, match=why) as caught:
        variables(service(f"B={template}"), content)
    assert "sesame" not in str(caught.value)


@pytest.mark.parametrize("text", ['{{(secret "db").Field}}', '{{(env "B").Field}}'])
def test_a_config_templates_error_quotes_no_value(text):
    with pytest.raises(BadContainer, match="the reason is not shown"):
        render_payload("config c", text, service("B=sesame"), NODE, payloads(secret1=b"sesame"))


def test_a_secret_that_has_not_arrived_is_awaited():
    one = service('B={{secret "db"}}')
    with pytest.raises(ContainerError, match="has not arrived") as caught:
        with_secrets(one, expanded(one, NODE), NODE, payloads())
    assert not isinstance(caught.value, BadContainer)


def test_a_label_that_looks_like_a_reference_stays_text():
    one = service("A={{.Service.Labels.note}}", 'B={{secret "db"}}')
    one.service_annotations.labels["note"] = '{{secret "db"}}'
    assert variables(one, b"sesame") == ['A={{secret "db"}}', "B=sesame"]


def test_a_secret_that_is_a_template_is_expanded():
    one = service('B={{secret "db"}}')
    one.spec.container.secrets.add(secret_id="secret2", secret_name="inner")
    known = payloads(secret1=b'{{.Task.Slot}}:{{secret "inner"}}@\n', secret2=b"sesame\n")
    known._secrets["secret1"].spec.template_driver = "golang"
    assert with_secrets(one, expanded(one, NODE), NODE, known).spec.container.env == ["B=3:sesame@"]


def test_users_see_the_reference_and_a_plain_variable_with_the_secrets_name():
    one = service("db=plain-{{.Task.Slot}}", 'B={{secret "db"}}')
    assert as_it_runs(one, NODE).spec.container.env == ["db=plain-3", 'B={{secret "db"}}']


@virtual
async def test_only_the_container_gets_the_value():
    one, node = service('B={{secret "db"}}'), Node()
    one.log_driver.name = "gelf"
    one.log_driver.options.update({"gelf-address": "udp://collector.example.com:12201", "env": "B"})
    prepared = await prepare(one, replace(node.parts(), payloads=payloads(secret1=b"sesame")))
    [container] = node.created
    assert container.task.spec.container.env == ["B=sesame"]
    # `one` and `prepared` go into the journal. The log shipping order is also written to disk.
    assert "sesame" not in f"{one} {prepared} {container.order}"
    assert "{{secret" in str(container.order)


def test_a_standalone_containers_variables_are_no_templates():
    standalone = service("A={{.Task.Slot}}", 'B={{secret "db"}}')
    standalone.service_id = ""
    assert variables(standalone, b"sesame") == standalone.spec.container.env


@virtual
async def test_the_program_its_steps_and_its_renewed_configs_see_the_same_variables():
    assigned, node = service("A={{.Task.Slot}}", 'B={{secret "db"}}'), Node()
    assigned.spec.container.configs.add(config_id="c")
    node.renew_files = AsyncMock()
    parts = replace(node.parts(), payloads=payloads(secret1=b"sesame"))
    template = {"data": b'{{env "A"}} {{env "B"}}', "template_driver": "golang"}
    parts.payloads.apply([AssignmentChange(config={"id": "c", "spec": template})], complete=False)
    _, [step] = await prepare_with_steps(assigned, parts, [Hook()])
    assert node.created[0].task.spec.container.env == step.task.spec.container.env == ["A=3", "B=sesame"]
    await renew_files(assigned, parts)
    assert node.renew_files.await_args.args[1][-1].data == b"3 sesame"
