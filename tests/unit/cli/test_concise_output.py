"""Output for people says each thing once, and names the fix."""

from types import SimpleNamespace

import pytest

from flota.dashboard.overview.overview import counted
from flota.specs.messages.wording import brief
from flota.specs.rules.task import unmeetable
from flota.specs.services.task_warnings import about_open_ports
from flota.stacks.plan import Change, differences
from flota.stacks.port_changes import condensed
from flota.terminal.output.narrow_tables import one_line_each
from flota.v1.objects_pb2 import Service, Task
from flota.v1.store_pb2 import SwarmEvent
from flota.v1.types_pb2 import Placement
from tests.unit.stacks.helpers import stack


def with_ports(ports):
    return stack(f"services: {{web: {{image: x, ports: [{ports}]}}}}").services[0]


@pytest.mark.parametrize("flag", ["--dry-run", "--detach"])
def test_findings_of_one_kind_are_one_line(working, flota, tmp_path, flag):
    services = (f"{key}: {{image: x, volumes: [/{key}/node_modules, '/run/docker.sock:/d:ro']}}" for key in "abc")
    (file := tmp_path / "compose.yml").write_text(f"services: {{{', '.join(services)}}}")
    socket, volumes = flota("stack", "deploy", flag, "--resolve-image=never", "-c", str(file), "s").err.splitlines()
    assert "services s_a, s_b, s_c: the API socket" in socket
    assert volumes.endswith("/a/node_modules in a, /b/node_modules in b, /c/node_modules in c")


def test_only_the_leader_says_whether_host_mode_applies(working, flota, tmp_path):
    def deploy(name, ports):
        (file := tmp_path / "compose.yml").write_text(f"services: {{a: {{image: x, network_mode: host, {ports}}}}}")
        return flota("stack", "deploy", "--detach", "--resolve-image=never", "-c", str(file), name).err

    (line,) = (line for line in deploy("new", "ports: ['81:80']").splitlines() if "host is ignored" in line)
    assert "warning" in line.lower()
    deploy("old", "")
    notes = deploy("old", "ports: ['82:80']")
    assert "host stays in effect" in notes
    assert "is ignored" not in notes


def test_a_changed_port_is_one_row():
    old = with_ports("'80:80', '90:90'")
    new = with_ports("{published: 81, target: 80, mode: host}, {published: 90, target: 90, mode: host}")
    assert condensed(differences(old, new, {})) == [
        Change("ports", "80:80/tcp", "81:80/tcp mode=host"),
        Change("ports[90:90/tcp].mode", "ingress", "host"),
    ]


def test_only_a_row_with_an_error_takes_a_second_line():
    rows = [["0123456789", "web.1", "Running 2 hours ago", ""], ["9876543210", "web.2", "Failed", "exit code 1"]]
    lines = one_line_each(["ID", "NAME", "STATE", "ERROR"], rows, 30, ["ID", "NAME"], "ERROR")
    assert list(lines) == ["NAME   STATE", "web.1  Running 2 hours ago", "web.2  Failed", "  error: exit code 1"]


SUBJECTS = SimpleNamespace(name=lambda event: event.attributes.get("name") or event.id, link=lambda event: "")


def test_repeated_events_are_counted():
    events = [SwarmEvent(kind="service", action="create", id=id, at={"seconds": at}) for at, id in enumerate("aba")]
    assert [(line.what, line.at, count) for line, count in counted(events, SUBJECTS)] == [("a", 2, 2), ("b", 1, 1)]


def test_the_same_failure_on_several_nodes_is_one_event():
    events = [SwarmEvent(kind="task", action="failed", attributes={"name": "web.1", "node": node}) for node in "aba"]
    assert [(line.text, count) for line, count in counted(events, SUBJECTS)] == [("failed on a and b", 3)]


def test_a_digest_is_abbreviated_except_in_a_command():
    image = "web@sha256:" + "a" * 64
    assert brief(f"no {image}: flota image pull {image}") == f"no {image[:23]}: flota image pull {image}"


def test_swapped_ports_name_the_right_mapping():
    task = Task(status={"container": {"listening_ports": [80]}})
    assert "write 8080:80" in about_open_ports(Service(spec=with_ports("'80:8080'")), task, 8080)


def test_an_impossible_constraint_names_the_allowed_values():
    (text,) = unmeetable(Placement(constraints=["node.role==master", "node.role!=master", "node.role==Worker"]))
    assert text.endswith("node.role is manager or worker")
