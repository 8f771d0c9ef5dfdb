"""A task's templates share budgets, on which managers and workers agree."""

import threading

import pytest

from flota.specs.services.task_templates import NodeFacts, exempting, expand
from flota.v1.dispatcher_pb2 import AssignmentChange
from flota.v1.objects_pb2 import Config, Node, Task
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Platform
from flota.worker.runtime.container import BadContainer
from flota.worker.tasks import template
from flota.worker.tasks.secret_files import SecretFiles
from flota.worker.tasks.template import expanded, files_of
from tests.unit.worker.payloads import NODE, payloads

BY_LABEL = "{{range len .Node.Labels.note}}{{end}}"


def mounting(*sources: str) -> Task:
    task = Task(id="t", service_id="s", slot=1, template_limits={})
    for source in sources:
        task.spec.container.mounts.add(source=source, target="/data")
    return task


def labelled(length: int) -> tuple[Node, NodeFacts]:
    node = Node(id="n")
    node.spec.annotations.labels["note"] = "x" * length
    return node, NodeFacts("n", "", Platform(), node.spec.annotations.labels)


def with_configs(text: str, count: int, driver: str = "golang", secret: str = "") -> tuple[Task, SecretFiles]:
    task, known, config = mounting(), payloads(secret=secret.encode()), Config(id="c")
    config.spec.data, config.spec.template_driver = text.encode(), driver
    known.apply([AssignmentChange(config=config)], complete=False)
    task.spec.container.secrets.add(secret_id="secret", secret_name="users")
    for number in range(count):
        task.spec.container.configs.add(config_id="c", config_name=f"c{number}")
    return task, known


def test_names_share_a_budget_that_a_nodes_label_can_exhaust() -> None:
    task = mounting(f"a{BY_LABEL}", f"b{BY_LABEL}")
    node, facts = labelled(400)
    assert expand(f"b{BY_LABEL}", task, node) == expanded(task, facts).spec.container.mounts[1].source == "b"
    node, facts = labelled(600)
    assert expand(f"b{BY_LABEL}", task, node) == ""
    with pytest.raises(BadContainer, match="more than 1,000 steps"):
        expanded(task, facts)


def test_variables_share_a_larger_budget() -> None:
    task = mounting()
    task.spec.container.env.extend(f"V{number}={BY_LABEL}" for number in range(30))
    assert expanded(task, labelled(600)[1]).spec.container.env[29] == "V29="
    with pytest.raises(BadContainer, match="more than 20,000 steps"):
        expanded(task, labelled(700)[1])


@pytest.mark.parametrize("is_old_task", [True, False])
def test_templates_that_were_stored_before_the_budgets_still_expand(is_old_task: bool) -> None:
    source = f"data{BY_LABEL}-{{{{.Task.Slot}}}}"
    node, facts = labelled(5000)
    task = mounting(source)
    task.spec.container.env.append("A={{range 30000}}{{end}}x")
    task.template_limits.CopyFrom(exempting([ServiceSpec(task=task.spec)]))
    if is_old_task:
        task.ClearField("template_limits")
    container = expanded(task, facts).spec.container
    assert expand(source, task, node) == container.mounts[0].source == "data-1"
    assert container.env == ["A=x"]


def test_a_config_may_loop_over_the_lines_of_a_secret() -> None:
    text = (
        '{{range split (secret "users") "\\n"}}{{$p := split . ":"}}'
        '{{range split (index $p 1) ","}}{{index $p 0}}/{{.}} {{end}}{{end}}'
    )
    task, known = with_configs(text, 1, secret="\n".join(f"u{number}:a,b,c,d" for number in range(1000)))
    assert files_of(task, NODE, known)[-1].data.endswith(b"u999/c u999/d ")


def test_configs_share_a_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(template, "FILE_STEPS", 1000)
    task, known = with_configs("{{range 400}}{{end}}", 2)
    assert len(files_of(task, NODE, known)) == 3
    task, known = with_configs("{{range 400}}{{end}}", 3)
    with pytest.raises(BadContainer, match="config c2: the task's templates take more than 1,000 steps"):
        files_of(task, NODE, known)


@pytest.mark.parametrize("driver", ["golang", ""])
async def test_only_templated_files_are_prepared_off_the_loop(driver: str) -> None:
    task, known = with_configs("{{.Task.Slot}}", 1, driver)
    assert (await known.expanding(task, threading.get_ident) != threading.get_ident()) == bool(driver)
