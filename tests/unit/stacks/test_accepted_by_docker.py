"""Odd files whose task Docker Swarm runs (Engine 20.10.24, client 28.2.2) deploy here too."""

import pytest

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
        ("labels: ['']", "", False),
        ("ports: ['81:80/']", "ports: ['81:80']", False),
        ("configs: [{source: c, target: /etc/../x/}]", "configs: [{source: c, target: /x}]", False),
        ("deploy: {resources: {limits: {cpus: ''}}}", "", False),
        ("networks: {default: {aliases: ['']}}", "", False),
        ("extra_hosts: ['db:', db]", "", True),
        ("dns: [resolver, 192.0.2.1]", "dns: [192.0.2.1]", True),
        ("devices: [nvidia.com/gpu=all, /dev/fuse]", "devices: [/dev/fuse]", True),
        ("restart: unless_stopped", "", True),
        ("tmpfs: [run, /a], volumes: [{type: tmpfs, target: /a}]", "tmpfs: /a", True),
        ("depends_on: [app]", "", True),
        ("networks: {default: {ipv4_address: 10.9.0.9}}, deploy: {mode: global}", "deploy: {mode: global}", True),
        ("networks: {default: {ipv6_address: 'fd00::9'}}", "", True),
    ],
)
def test_a_value_is_corrected_or_ignored(keys, meaning, warns):
    result = translated(keys)
    assert result.services == translated(meaning).services
    assert any("is ignored" in warning for warning in result.warnings) == warns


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
