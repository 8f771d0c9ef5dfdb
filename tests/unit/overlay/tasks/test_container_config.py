"""A container's /etc/hosts and /etc/resolv.conf."""

from pathlib import Path

import pytest

from flota.overlay.dns.upstream import HostResolver
from flota.overlay.tasks.container_config import host_sandbox, task_sandbox
from tests.unit.overlay.testbed import APP, BACK, port, task

NODE = HostResolver(("192.0.2.53",), ("lan",))


@pytest.mark.parametrize(
    ("local", "lines"),
    [
        (task("web5", APP, BACK, hostname="a"), ("10.0.1.5 a", "fd00:1::5 a")),
        (task("web5", BACK, hostname="a.b", sysctls={"kernel.domainname": "c"}), ("10.0.2.5 a.b.c a.b a",)),
        (task("web5", BACK, hostname="{{.Task.Slot}}"), ()),
        (task("web5", hostname="a"), ()),
        (task("web5", BACK, hosts=["host-gateway node"]), ("192.0.2.1 node",)),
    ],
)
def test_the_hostname_resolves_to_the_addresses_of_the_first_network(local, lines):
    assert task_sandbox(local, NODE, Path(), "192.0.2.1", []).hosts[2:] == lines


@pytest.mark.parametrize(
    ("dns", "settings"),
    [({}, "search lan\noptions ndots:0"), ({"search": ["own"], "options": ["ndots:2"]}, "search own\noptions ndots:2")],
)
def test_a_tasks_resolver_settings_replace_the_nodes(dns, settings):
    assert (
        task_sandbox(task("web5", dns=dns), NODE, Path(), "", []).resolv_conf == f"nameserver 127.0.0.11\n{settings}\n"
    )


def test_a_task_on_the_host_has_the_nodes_resolver_and_only_its_host_ports():
    sandbox = host_sandbox(task("web5", ports=[port(1), port(2, mode="host")]), NODE)
    assert (sandbox.resolv_conf, sandbox.ports) == ("nameserver 192.0.2.53\nsearch lan\n", (port(2, mode="host"),))
