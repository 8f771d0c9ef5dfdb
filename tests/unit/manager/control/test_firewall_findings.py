"""What a change says of the ports that a node's firewall denies."""

from copy import deepcopy

import pytest
from google.protobuf.text_format import Parse

from flota.v1.control_pb2 import CreateServiceRequest
from flota.v1.objects_pb2 import Node
from tests.unit.manager.control.specs import service_spec

UFW = 'firewall: "ufw" first: 23 last: 65535'
PORT = "endpoint { ports { published_port: 8080 target_port: 80 } }"
ON_ADDRESS = 'endpoint { ports { published_port: 8080 target_port: 80 host_address: "192.0.2.1" } }'
HOST_MODE = "endpoint { ports { target_port: 80 publish_mode: PUBLISH_MODE_HOST } }"
RANGE = "endpoint { ports { published_port: 8080 target_port: 80 } ports { published_port: 8081 target_port: 81 } }"


async def warnings(cluster, description, spec):
    await cluster.put(Parse(f'id: "edge" description {{ hostname: "edge" {description} }}', Node()))
    asked = service_spec("web")
    asked.MergeFrom(Parse(spec, type(asked)()))
    answer = await cluster.control.CreateService(CreateServiceRequest(spec=asked), None)
    return "\n".join(text for text in answer.warnings if "firewall" in text)


@pytest.mark.parametrize(
    ("report", "command"),
    [
        ('firewall: "ufw"', "ufw allow 8080/tcp"),
        (
            'firewall: "ufw" place: "ufw-user-input"',
            "ufw allow 8080/tcp && ufw delete allow 8080/tcp && ufw prepend allow 8080/tcp",
        ),
        ('firewall: "iptables" place: "iptables-legacy"', "iptables-legacy -I INPUT -p tcp --dport 8080 -j ACCEPT"),
        ('firewall: "nftables" place: "inet own in"', "nft 'insert rule inet own in tcp dport 8080 accept'"),
        (
            'firewall: "firewalld" place: "dmz"',
            "firewall-cmd --zone=dmz --add-port=8080/tcp && firewall-cmd --permanent --zone=dmz --add-port=8080/tcp",
        ),
    ],
)
async def test_a_closed_port_comes_with_the_command_that_opens_it(cluster, report, command):
    said = await warnings(cluster, f"closed_ports {{ {report} first: 1 last: 9000 }}", PORT)
    assert said.startswith("published port 8080/tcp is closed by the firewall")
    assert said.endswith(f"on edge: {command}")


@pytest.mark.parametrize(
    ("description", "spec", "expected"),
    [
        # An open port is never called closed.
        ('closed_ports { firewall: "ufw" first: 1 last: 8079 }', PORT, ""),
        (f"bypassed_ports {{ {UFW} }}", PORT, "8080/tcp bypasses the firewall (ufw on edge)"),
        (f"closed_ports {{ {UFW} admits_some: true }}", PORT, "answers only the clients that the firewall names"),
        (f"closed_ports {{ {UFW} only_ip_version: 4 }}", PORT, "is closed to IPv4 clients by the firewall"),
        (f"closed_ports {{ {UFW} only_ip_version: 6 }}", PORT, "answers only IPv4 clients"),
        (f'closed_ports {{ {UFW} only_ip_version: 6 addresses: "192.0.2.1" }}', ON_ADDRESS, ""),
        (f'closed_ports {{ {UFW} only_ip_version: 4 addresses: "192.0.2.1" }}', ON_ADDRESS, "is closed to IPv4"),
        # A range gets one command.
        (f"closed_ports {{ {UFW} }}", RANGE, "8080-8081/tcp is closed by the firewall (ufw on edge); to admit all"),
        # A port without a number, and the reverse proxy's ports, are closed too.
        (f"closed_ports {{ {UFW} }}", "endpoint { ports { target_port: 80 } }", "30000-32767/tcp is closed"),
        (f"closed_ports {{ {UFW} }}", HOST_MODE, "49153-65535/tcp is closed"),
        ('closed_ports { firewall: "ufw" first: 1 last: 49152 }', HOST_MODE, ""),
        (f"closed_ports {{ {UFW} }}", 'routes { host: "a.test" port: 80 }', "on edge: ufw allow 443/tcp"),
        ('closed_ports { firewall: "ufw" first: 81 last: 443 }', 'routes { host: "a.test" port: 80 plain: true }', ""),
    ],
)
async def test_a_change_says_what_the_node_enforces(cluster, description, spec, expected):
    said = await warnings(cluster, description, spec)
    assert expected in said if expected else not said
    assert ("closed" in said) == ("closed" in expected or "allow 443" in expected)


@pytest.mark.parametrize(
    ("owner", "spec", "expected"),
    [
        ("web", PORT, "8080/tcp bypasses"),
        ("removed", PORT, "8080/tcp is closed"),
        ("", 'routes { host: "a.test" port: 80 plain: true }', ""),
        ("removed", 'routes { host: "a.test" port: 80 plain: true }', "80/tcp is closed"),
    ],
)
async def test_a_port_that_was_exempt_for_another_owner_is_closed(cluster, owner, spec, expected):
    changed = deepcopy(cluster.store.cluster)
    changed.firewall_exemptions.ports.add(first=80, last=8080, owner=owner)
    await cluster.store.update(lambda tx: tx.update(changed))
    said = await warnings(cluster, f"bypassed_ports {{ {UFW} }}", spec)
    assert expected in said
    assert len(said.splitlines()) == bool(expected)


async def test_each_node_is_named_with_what_its_own_firewall_does(cluster):
    await cluster.put(Parse(f'id: "core" description {{ hostname: "core" closed_ports {{ {UFW} }} }}', Node()))
    said = await warnings(cluster, f"closed_ports {{ {UFW} admits_some: true }}", PORT)
    assert "that the firewall names (ufw on edge), and is closed by the firewall (ufw on core)" in said
