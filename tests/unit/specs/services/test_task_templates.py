"""The managers' expansion of a task's templates, which is cached."""

from unittest.mock import patch

from flota.specs.services import task_templates
from flota.specs.services.task_templates import expand
from flota.v1.objects_pb2 import Node, Task


def test_an_expansion_is_repeated_only_if_its_data_has_changed():
    text = "{{.Node.Labels.disk}}-{{.Service.Labels.tier}}-{{.Task.Slot}}"
    task, node = Task(id="cached", slot=1), Node(id="n")
    with patch.object(task_templates, "Template", wraps=task_templates.Template) as parsed:
        assert expand(text, task, node) == expand(text, task, node) == "--1"
        assert parsed.call_count == 1
    node.spec.annotations.labels["disk"] = "ssd"
    assert expand(text, task, node) == "ssd--1"
    task.service_annotations.labels["tier"] = "db"
    assert expand(text, task, node) == "ssd-db-1"
    assert expand(text, task, node, "2") == "ssd-db-2"
