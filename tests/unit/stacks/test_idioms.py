"""Lines of Compose files that were written for `docker compose up`."""

import pytest

from tests.unit.stacks.helpers import refusal, spec, stack


@pytest.mark.parametrize(
    ("ports", "addresses"),
    [
        ('"127.0.0.1:80:80", "[::1]:80:80"', ["127.0.0.1", "::1"]),
        ('"0.0.0.0:80:80", "[::]:80:80"', [""]),
        ('"[::1]:80:80", "0.0.0.0:80:80"', [""]),
        ('"80:80", "[::]:80:80"', [""]),
        ('"[::]:80:80", "80:80"', [""]),
    ],
)
def test_a_port_on_an_ipv4_and_an_ipv6_address(ports, addresses):
    assert [port.host_address for port in spec(f"ports: [{ports}]").endpoint.ports] == addresses


@pytest.mark.parametrize("second", ["[::1]:80:81", "127.0.0.2:80:80", "80:81"])
def test_a_port_has_one_target_and_one_address_of_each_version(second):
    assert "twice" in refusal(f'services: {{a: {{image: x, ports: ["127.0.0.1:80:80", "{second}"]}}}}')


@pytest.mark.parametrize(
    ("empty", "meaning"),
    [
        ("dns_search: ''", "dns_search: ."),
        ("dns_search: ['', lan]", "dns_search: lan"),
        ("dns_search: []", ""),
        ("dns_opt: ['']", ""),
        ("tmpfs: ''", ""),
        ("volume_driver: ''", ""),
        ("networks: {default: {ipv4_address: '', ipv6_address: ''}}", ""),
        ("ports: [{target: 80, published: '', protocol: '', mode: ''}]", "ports: [80]"),
    ],
)
def test_empty_values_have_their_compose_meaning(empty, meaning):
    assert spec(empty) == spec(meaning)


def bridge(options):
    return f"services: {{a: {{image: x}}}}\nnetworks: {{default: {{driver: bridge, driver_opts: {{{options}}}}}}}"


def test_a_bridge_becomes_an_overlay_network():
    made = stack(bridge("com.docker.network.bridge.enable_icc: 'true', com.docker.network.driver.mtu: 1400"))
    (network,) = made.networks
    assert (network.driver.name, dict(network.driver.options)) == ("overlay", {"com.docker.network.driver.mtu": "1400"})
    assert not made.warnings


@pytest.mark.parametrize("option", ["name: br0", "enable_icc: 'false'", "host_binding_ipv4: 127.0.0.1"])
def test_an_option_that_needs_a_bridge_is_refused(option):
    assert "this option needs a bridge" in refusal(bridge(f"com.docker.network.bridge.{option}"))


def test_an_empty_choice_under_deploy_is_the_default():
    deploy = "deploy: {{{0}restart_policy: {{{1}delay: 1s}}, update_config: {{{2}delay: 1s}}}}"
    empty = deploy.format("mode: '', endpoint_mode: '', ", "condition: '', ", "failure_action: '', ")
    assert spec(empty) == spec(deploy.format("", "", ""))
