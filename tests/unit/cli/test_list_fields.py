"""Machine-readable output of lists has the same fields in every state."""

import json

import pytest

from tests.unit.cli.stacks import deploy, write

pytestmark = pytest.mark.slow

LISTS = ["service ls", "stack services shop", "stack ls", "stack ps shop", "stack history shop", "node ls", "task ls"]
CALM = "services: {web: {image: web, deploy: {update_config: {monitor: 10ms}}}}"
EVENTFUL = """
services:
  web: {image: crash, deploy: {update_config: {monitor: 60s}}}
  report: {image: report, deploy: {mode: replicated-job}, x-flota: {schedule: "0 3 * * *"}}
"""


def fields_of(flota, command):
    """The fields of each JSON row, and of each row in a template."""
    forms = ("json", "{{json .}}")
    rows = [json.loads(line) for form in forms for line in flota(*command.split(), "--format", form).lines]
    return {frozenset(row) for row in rows}


def test_fields_do_not_depend_on_schedules_or_releases(working, flota, tmp_path):
    assert deploy(flota, write(tmp_path, CALM)).status == 0
    before = {command: fields_of(flota, command) for command in LISTS}
    assert all(len(fields) == 1 for fields in before.values())
    assert flota("stack", "ls").lines[0].split() == ["NAME", "SERVICES"]
    assert "NEXT RUN" not in flota("service", "ls").out
    assert flota("stack", "ls", "--format", "table {{.Name}} {{.State}}").lines[0].split() == ["NAME", "STATE"]
    assert flota("service", "ls", "--format", "table {{.NextRun}}").lines[0] == "NEXT RUN"

    assert deploy(flota, write(tmp_path, EVENTFUL), "-d", name="other").status == 0
    assert deploy(flota, write(tmp_path, EVENTFUL)).status == 1
    assert "STATE" in flota("stack", "ls").out
    assert "NEXT RUN" in flota("service", "ls").out
    assert {command: fields_of(flota, command) for command in LISTS} == before
