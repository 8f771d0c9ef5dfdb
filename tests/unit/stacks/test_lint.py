"""Lint rules: likely mistakes in files that can still be deployed."""

import pytest

from flota.stacks.compose.reading import read_document
from flota.stacks.lint import RULES, find_all
from tests.unit.stacks.helpers import project


def found(text: str) -> list[tuple[str, int, str]]:
    """(rule, line, key) of all findings."""
    return [(each.code, each.line, each.key) for each in find_all(project(text), [read_document(text, "c.yml")])]


GOOD = """
services:
  web:
    image: web:1.2
    ports: ['80:80']
    environment: {PASSWORD_FILE: /run/secrets/p, DB_PASSWORD: ''}
    depends_on: {db: {condition: service_healthy}}
    volumes: ['/etc/localtime:/etc/localtime:ro', nfs:/shared]
    secrets: [{source: p, mode: 0440}]
    deploy: {replicas: 3}
  db:
    image: db@sha256:0000000000000000000000000000000000000000000000000000000000000000
    healthcheck: {test: 'true'}
    volumes: [data:/data]
    deploy: {placement: {constraints: [node.hostname==m1]}}
volumes: {data: , nfs: {driver_opts: {type: nfs}}}
secrets: {p: {content: x}}
"""


def test_a_clean_file_has_no_findings() -> None:
    assert found(GOOD) == []


@pytest.mark.parametrize(
    ("old", "new", "findings"),
    [
        ("web:1.2", "web", [("moving-image", 4, "services.web.image")]),
        ("web:1.2", "registry:5000/web:latest", [("moving-image", 4, "services.web.image")]),
        ("PASSWORD_FILE: /run", "RANDOM_PASSWORD: yes, A: /run", []),
        ("PASSWORD_FILE: /run", "API_TOKEN: /run", [("open-secret", 6, "services.web.environment.API_TOKEN")]),
        ("    healthcheck: {test: 'true'}\n", "", [("health", 7, "services.web.depends_on.db")]),
        ("/etc/localtime:/etc/localtime:ro", "./conf:/conf", [("local-path", 8, "services.web.volumes[0]")]),
        ("volumes: [data:/data]", "volumes: [data:/data, ./conf:/conf]", []),
        ("nfs:/shared", "data:/shared", [("local-data", 8, "services.web.volumes[1]"), ("unused", 16, "volumes.nfs")]),
        ("deploy: {placement: {constraints: [node.hostname==m1]}}", "user: me", []),
        ("[data:/data]\n    deploy: {placement: {constraints: [node.hostname==m1]}}",
         "[{type: volume, source: data, target: /data, volume: {x-affinity: node}}]", []),
        ("mode: 0440", "mode: 440", [("decimal-mode", 9, "services.web.secrets[0].mode")]),
        ("volumes: {data: ,", "volumes: {data: , more: ,", [("unused", 16, "volumes.more")]),
        ("    healthcheck", "    ports: ['80:80']\n    healthcheck", [("port-taken", 13, "services.db.ports[0]")]),
        ("ports: ['80:80']", "ports: [{target: 80, published: 80, mode: host}]", []),
        ("deploy: {replicas: 3}", "deploy: {replicas: 3, update_config: {order: start-first}}", []),
        ("    volumes: [data:/data]", "    networks: [n]\n    volumes: [data:/data]", None),
    ],
)  # fmt: skip
def test_each_rule_reports_its_line_and_key(old: str, new: str, findings: list[tuple[str, int, str]] | None) -> None:
    text = GOOD.replace(old, new)
    assert text != GOOD
    if findings is None:
        text, findings = text + "networks: {n: }\n", [("apart", 7, "services.web.depends_on.db")]
    assert found(text) == findings


def test_a_host_port_with_start_first_is_a_finding() -> None:
    text = (
        "services: {a: {image: 'x:1', ports: [{target: 1, published: 1, mode: host}], "
        "deploy: {update_config: {order: start-first}}}}"
    )
    assert found(text) == [("port-taken", 1, "services.a.ports[0]")]


def test_each_rule_is_named_in_the_documentation() -> None:
    from pathlib import Path

    text = (Path(__file__).parents[3] / "docs/reference/compose.md").read_text()
    for rule in RULES:
        assert f"`{rule}`" in text


@pytest.mark.parametrize(("path", "count"), [("/etcd-data", 1), ("/runner", 1), ("/etc", 0), ("/run/x", 0)])
def test_system_paths_match_by_whole_components(path: str, count: int) -> None:
    assert len(found(GOOD.replace("/etc/localtime", path))) == count


def test_a_build_secret_counts_as_used() -> None:
    assert found(GOOD.replace("secrets: [{source: p, mode: 0440}]", "build: {secrets: [p]}")) == []
