"""How a template's reference resolves to a config or secret."""

import pytest

from flota.v1.dispatcher_pb2 import AssignmentChange
from flota.v1.objects_pb2 import Task
from flota.worker.runtime.container import BadContainer, ContainerError
from flota.worker.tasks.secret_files import SecretFiles
from tests.unit.stacks.helpers import spec


def assigned(written: str) -> tuple[SecretFiles, Task]:
    """Return the files and the task of a stack's service with the Compose keys `written`.

    The content of each config and secret is its own name.
    """
    top = "configs: {place: {external: true, name: s_place}, other: {external: true, name: s_other}}\n"
    task = Task(spec=spec(written, top + top.replace("configs", "secrets")).task)
    changes = []
    for kind in ("config", "secret"):
        for reference in getattr(task.spec.container, f"{kind}s"):
            name = getattr(reference, f"{kind}_name")
            setattr(reference, f"{kind}_id", name)
            changes.append(AssignmentChange(**{kind: {"id": name, "spec": {"data": name.encode()}}}))
    files = SecretFiles()
    files.apply(changes, complete=True)
    return files, task


@pytest.mark.parametrize(
    ("kind", "references", "asked", "found"),
    [
        ("config", "place", "place", "s_place"),
        ("config", "place", "/place", "s_place"),
        ("config", "place", "s_place", "s_place"),
        ("config", "{source: place, target: /etc/place}", "/etc/place", "s_place"),
        ("config", "place, {source: other, target: s_place}", "s_place", "s_other"),
        ("secret", "place", "place", "s_place"),
        ("secret", "place", "/run/secrets/place", "s_place"),
        ("secret", "{source: place, target: /run/secrets/key}", "key", "s_place"),
    ],
)
def test_a_template_names_a_file_by_its_target(kind: str, references: str, asked: str, found: str) -> None:
    files, task = assigned(f"{kind}s: [{references}]")
    assert getattr(files, kind)(task, asked) == found.encode()


def test_a_template_gets_no_file_that_the_service_lacks() -> None:
    files, task = assigned("configs: [{source: place, target: /etc/place}], secrets: [other]")
    for asked in ("place", "other"):
        with pytest.raises(BadContainer, match="which the service does not have"):
            files.config(task, asked)


@pytest.mark.parametrize("kind", ["secret", "config"])
def test_only_a_full_assignment_withdraws_what_it_does_not_name(kind: str) -> None:
    files, task = assigned(f"{kind}s: [place]")
    files.apply([], complete=False)
    assert getattr(files, kind)(task, "place") == b"s_place"
    files.apply([], complete=True)
    with pytest.raises(ContainerError, match="has not arrived"):
        getattr(files, kind)(task, "place")


def test_a_template_need_not_be_utf_8() -> None:
    files, task = assigned("configs: [place]")
    template = {"data": b"\xe4 {{.Task.Slot}}", "template_driver": "golang"}
    files.apply([AssignmentChange(config={"id": "s_place", "spec": template})], complete=True)
    [file] = files.files(task, lambda _, text: text.replace("{{.Task.Slot}}", "1"))
    assert file.data == b"\xe4 1"
