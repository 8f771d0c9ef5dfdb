"""Odd files whose task Docker Swarm runs (Engine 20.10.24, client 28.2.2) translate here too."""

import pytest

from flota.specs.services.ineffective import clean_service
from flota.v1.specs_pb2 import ServiceSpec
from tests.unit.stacks.helpers import stack


def translated(keys="", network=""):
    objects = f"networks: {{default: {{{network}}}}}, volumes: {{data: {{name: '', driver: ''}}}}"
    return stack(f"{{services: {{app: {{image: x, {keys}}}}}, {objects}, configs: {{c: {{content: x}}}}}}")


@pytest.mark.parametrize(
    "keys",
    [
        "hostname: web.",
        "stop_signal: SIGIOT",
        "dns_search: ['a.example b.example', .example.com]",
        "deploy: {update_config: {parallelism: 9999999}}",
        "logging: {options: {tag: '{{.ContainerName}}'}}",
        "ulimits: {as: -1}",
        "labels: {'a=b': c, 'a ': c}",
        "deploy: {mode: global, placement: {max_replicas_per_node: 1}}",
        "deploy: {mode: replicated-job, placement: {max_replicas_per_node: 1}, rollback_config: {parallelism: 1}}",
        "deploy: {rollback_config: {failure_action: rollback}}",
        "deploy: {resources: {limits: {cpus: '0.1', memory: 32M}, reservations: {cpus: '0.2', memory: 64M}}}",
        "deploy: {placement: {preferences: [{spread: node.role}]}}",
        "networks: {default: {aliases: ['*.example.com', _db], driver_opts: {foo: bar}}}",
        "volumes: ['data:/a']",
    ],
)
def test_a_value_is_kept(keys):
    assert translated(keys).services != translated().services


@pytest.mark.parametrize(
    ("keys", "meaning", "warns"),
    [
        ("ulimits: {NOFILE: 1000}", "ulimits: {nofile: 1000}", False),
        ("ulimits: {core: -2}", "ulimits: {core: -1}", False),
        ("environment: {A=B: c}", "environment: [A=B=c]", False),
        ("configs: [{source: c, mode: 0100644}]", "configs: [{source: c, mode: 0644}]", False),
        ("deploy: {endpoint_mode: DNSRR}", "deploy: {endpoint_mode: dnsrr}", False),
        ("cpus: 1/2", "cpus: 0.5", False),
        ("stop_signal: '99'", "", True),
        ("ports: [{published: 81}]", "", True),
        ("extra_hosts: {db: ''}", "", True),
        ("shm_size: lots", "", True),
        ("devices: ['/dev/null:/dev/x', '/dev/zero:/dev/x']", "devices: ['/dev/zero:/dev/x']", True),
        ("labels: ['']", "", False),
        ("ports: ['81:80/']", "ports: ['81:80']", False),
        ("configs: [{source: c, target: /etc/../x/}]", "configs: [{source: c, target: /x}]", False),
        ("deploy: {resources: {limits: {cpus: ''}}}", "", False),
        ("networks: {default: {aliases: ['']}}", "", False),
        ("extra_hosts: ['db:', db]", "", True),
        ("dns: [resolver, 192.0.2.1]", "dns: [192.0.2.1]", True),
        ("devices: [fuse, /dev/fuse]", "devices: [/dev/fuse]", True),
        ("restart: unless_stopped", "", True),
        ("tmpfs: [run, /a], volumes: [{type: tmpfs, target: /a}]", "tmpfs: /a", True),
        ("depends_on: [app]", "", True),
        ("networks: {default: {ipv4_address: 10.9.0.9}}, deploy: {mode: global}", "deploy: {mode: global}", True),
    ],
)
def test_a_value_is_corrected_or_ignored(keys, meaning, warns):
    result = translated(keys)
    assert result.services == translated(meaning).services
    assert any("is ignored" in warning or "has an invalid value" in warning for warning in result.warnings) == warns


@pytest.mark.parametrize(
    ("keys", "meaning"),
    [
        ("driver_opts: {foo: bar, com.docker.network.driver.mtu: 0}", ""),
        ("driver_opts: {encrypted: always}", "driver_opts: {encrypted: ''}"),
        ("ipam: {config: [{subnet: 10.9.0.1/24}, {subnet: 'fd00::/64'}]}", "ipam: {config: [{subnet: 10.9.0.0/24}]}"),
    ],
)
def test_a_network_is_corrected(keys, meaning):
    assert translated(network=keys).networks == translated(network=meaning).networks


def test_only_the_dependency_that_closes_a_cycle_is_ignored():
    result = stack("services: {a: {image: x, depends_on: [b]}, b: {image: x, depends_on: [a]}}")
    assert [(spec.annotations.name, len(spec.depends_on)) for spec in result.services] == [("s_b", 0), ("s_a", 1)]
    assert "s_a → s_b → s_a" in result.warnings[0]


def test_the_values_that_dockers_client_passes_on_are_cleaned():
    def spec(**container):
        return ServiceSpec(task={"container": container})

    ulimits = [{"name": "core", "soft": limit, "hard": limit} for limit in (1, 2)]
    sent = spec(hosts=[" db"], labels={"": ""}, ulimits=ulimits, secrets=[{"file": {"name": "../x", "mode": 0o100640}}])
    sent.endpoint.ports.add(published_port=81)
    assert [finding.key for finding in clean_service(sent)] == ["extra_hosts", "ulimits", "ports"]
    assert sent.task == spec(ulimits=ulimits[1:], secrets=[{"file": {"name": "/run/x", "mode": 0o640}}]).task
