"""`flota stack config` merges generated projects as `docker-compose config` does.

`_comparable` removes the differences of spelling. The generator avoids those of meaning, which the manual lists
(docs/internals/compose-comparison.md), and of which KNOWN_DIFFERENCES has examples.
"""

import json
import posixpath
import subprocess
from pathlib import Path
from typing import Any

import pytest

from flota.cli.main import main
from tests.examples import EXPLORED, soak
from tests.needs import TOOLS
from tests.unit.stacks.generated_projects import Generator

pytestmark = [pytest.mark.slow, pytest.mark.needs("compose-newest")]

PROJECTS = 100


@pytest.fixture
def both(tmp_path, monkeypatch, capfd):
    """Return a function that gives the values of a project in `tmp_path`, for flota and for Compose."""
    monkeypatch.chdir(tmp_path)

    def both(files: list[str]) -> tuple[dict[str, str], dict[str, str]]:
        status = main(["stack", "config", "--format", "json", *(f"--compose-file={file}" for file in files)])
        printed = capfd.readouterr()
        assert status == 0, printed.err
        return _comparable(json.loads(printed.out)), _comparable(_of_compose(files, tmp_path))

    return both


@pytest.mark.parametrize("seed", [*range(PROJECTS), *soak(range(PROJECTS, EXPLORED))])
def test_a_split_project_means_what_it_does_to_compose(seed, tmp_path, both):
    files = Generator(seed, tmp_path).project()
    ours, theirs = both(files)
    differing = (path for path in sorted({*ours, *theirs}) if ours.get(path) != theirs.get(path))
    differences = [f"{path}: {ours.get(path)!r}, in Compose {theirs.get(path)!r}" for path in differing]
    assert not differences, "\n".join([*differences, f"The files are in {tmp_path}: {files}"])


KNOWN_DIFFERENCES = {
    "a value returns": (
        ["volumes: {v: {labels: {A: x}}}", "volumes: {v: {labels: {A: z}}}", "volumes: {v: {labels: {A: x}}}"],
        ("/volumes/v/labels/A", "x", "z"),
    ),
    "a variable of a list is reset": (
        ["services: {a: {environment: [A=x]}}", "services: {a: {environment: {A: !reset null}}}"],
        ("/services/a/environment/A", None, "x"),
    ),
    "a target has two spellings": (
        ["services: {a: {secrets: [s]}}", "services: {a: {secrets: [{source: s, target: s}]}}"],
        ("/services/a/secrets/1/source", None, "s"),
    ),
}


@pytest.mark.parametrize(("texts", "difference"), KNOWN_DIFFERENCES.values(), ids=KNOWN_DIFFERENCES)
def test_the_differences_of_the_manual_are_real(texts, difference, tmp_path, both):
    files = ["services: {a: {image: app}}\nsecrets: {s: {file: 0.yml}}", *texts]
    for number, text in enumerate(files):
        (tmp_path / f"{number}.yml").write_text(text)
    ours, theirs = both([f"{number}.yml" for number in range(len(files))])
    path = difference[0]
    assert (path, ours.get(path), theirs.get(path)) == difference


def _of_compose(files: list[str], folder: Path) -> dict[str, Any]:
    options = ["--project-name", "shop", "--all-resources", *(f"--file={file}" for file in files)]
    # `config` needs no daemon.
    environment = {"HOME": str(folder), "DOCKER_HOST": f"unix://{folder}/none.sock"}
    command = [TOOLS["compose-newest"], *options, "config", "--format", "json"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def _comparable(project: dict[str, Any]) -> dict[str, str]:
    """Return the values of a project by their paths."""
    project.pop("name", None)
    for section in ("networks", "volumes", "secrets", "configs"):
        for key, entry in project.get(section, {}).items():
            entry.setdefault("name", f"shop_{key}")
    for service in project["services"].values():
        _respell(service)
    return dict(_values(project, ""))


def _respell(service: dict[str, Any]) -> None:
    # Both have merged these files into `labels`.
    service.pop("label_file", None)
    service["networks"] = {name: {"attached": True, **(entry or {})} for name, entry in service["networks"].items()}
    service.get("extra_hosts", []).sort()
    if "build" in service:
        service["build"].setdefault("dockerfile", "Dockerfile")
    if service.get("healthcheck", {}).get("disable"):
        service["healthcheck"] = {"disable": True}
    service["devices"] = list(map(_device, service.get("devices", ())))
    for name, limit in service.get("ulimits", {}).items():
        service["ulimits"][name] = limit if isinstance(limit, dict) else {"soft": limit, "hard": limit}
    for section, folder in (("secrets", "/run/secrets"), ("configs", "/")):
        for entry in service.get(section, ()):
            entry["target"] = posixpath.join(folder, entry.get("target", entry["source"]))


def _device(device: str | dict[str, str]) -> dict[str, str]:
    if isinstance(device, dict):
        return device
    source, target, permissions, *_ = *device.split(":"), "", ""
    return {"source": source, "target": target or source, "permissions": permissions or "rwm"}


def _values(value: Any, path: str):
    """Yield each scalar with its path. Compose omits most values that are false."""
    if isinstance(value, dict | list):
        for key, each in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _values(each, f"{path}/{key}")
    elif value is not False and value is not None:
        yield path, str(value)
