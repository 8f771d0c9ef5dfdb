"""What `swarm init` and a failed `swarm join` say about addresses."""

import pytest

from flota.node import addresses
from flota.node.address_advice import init_warnings, join_advice
from flota.node.addresses import Interface
from flota.v1.local_pb2 import InitRequest
from tests.unit.node.interfaces import ETH0, ETH1, LO, having

MACHINE = having(LO, ETH0, ETH1, Interface("nat0", "", ("10.0.2.15",)))


@pytest.mark.parametrize(
    ("advertised", "listen", "problem"),
    [
        ("192.0.2.2", "", ""),
        ("192.0.2.2:2390", "0.0.0.0:2390", ""),
        ("eth0", "eth0:4999", ""),
        ("127.0.0.1", "", ""),
        ("192.0.2.2:2376", "", "the manager does not listen at the advertised address 192.0.2.2:2376"),
        ("192.0.2.2", "127.0.0.1", "the manager does not listen at the advertised address 192.0.2.2:2377"),
        ("192.0.2.2", "198.51.100.7", "the manager does not listen at the advertised address 192.0.2.2:2377"),
        ("203.0.113.5", "", "no interface of this machine has the advertised address 203.0.113.5"),
    ],
)
async def test_init_warns_unless_the_manager_listens_where_it_advertises(advertised, listen, problem):
    request = InitRequest(advertise_address=advertised, listen_address=listen)
    record = await addresses.new_record(request, interfaces=MACHINE)
    warnings = init_warnings(record)
    assert [warning.partition(". ")[0] for warning in warnings] == ([problem] if problem else [])
    assert all(record.listen_address in warning for warning in warnings)


@pytest.mark.parametrize(
    ("manager", "words"),
    [
        ("192.0.2.2:2377", "this machine's own address (on eth0). On a manager, `flota swarm join-token worker`"),
        ("[2001:db8::7]:2377", "this machine's own address (on eth1)"),
        ("10.0.2.15:2377", "Every VirtualBox machine has it"),
        ("127.0.0.1:2377", "start the tunnel"),
    ],
)
async def test_a_failed_join_names_an_address_of_this_machine(manager, words):
    assert words in await join_advice(["192.0.2.77:2377", manager], MACHINE)


async def test_another_machines_address_gets_no_advice():
    assert await join_advice(["192.0.2.77:2377"], MACHINE) == ""
