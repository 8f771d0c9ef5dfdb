"""What a node does when its addresses change or disappear."""

import copy
from unittest.mock import AsyncMock

import pytest

from flota.node.address_changes import AddressWatch, faults, take_addresses
from flota.v1.dispatcher_pb2 import SessionMessage
from tests.unit.node.machines import restarted


@pytest.fixture
def no_interfaces(monkeypatch):
    monkeypatch.setattr("flota.node.addresses.machine_interfaces", AsyncMock(return_value=[]))
    monkeypatch.setattr("flota.node.addresses.interface_with", AsyncMock(return_value=""))


@pytest.mark.usefixtures("no_interfaces")
async def test_a_missing_address_is_known_before_a_process_gets_its_configuration(manager):
    record = copy.deepcopy(manager.record)
    record.data_path_address, record.data_path_interface = "192.0.2.2", "eth0"
    await take_addresses(manager, record)
    assert list(manager.missing_addresses) == ["192.0.2.2"]
    assert list((await restarted(manager)).missing_addresses) == ["192.0.2.2"]


async def test_a_new_data_path_address_does_not_restart_the_manager(manager):
    record = copy.deepcopy(manager.record)
    record.data_path_address = "127.0.0.2"
    await take_addresses(manager, record)
    manager.worker.reconfigure.assert_awaited()
    manager.manager.stop.assert_not_called()


@pytest.mark.parametrize(("known", "count"), [(None, 0), ("192.0.2.2", 0), ("192.0.2.9", 1)])
async def test_an_address_is_a_fault_only_if_the_managers_know_another(manager, known, count):
    manager.record.data_path_address = "192.0.2.2"
    manager.session = known and SessionMessage(node={"id": "n1", "status": {"address": known}})
    assert len(faults(manager)) == count


@pytest.mark.parametrize("original", ["", "the original runs"])
async def test_a_manager_remembers_its_former_address_unless_it_turns_out_to_be_a_clone(manager, monkeypatch, original):
    async def followed(record, *_):
        record.advertise_address = "127.0.0.2:2377"
        return True

    monkeypatch.setattr("flota.node.addresses.followed", followed)
    monkeypatch.setattr("flota.node.clone.original_manager", AsyncMock(return_value=original))
    await AddressWatch(manager)._poll()
    assert (manager.move is None) == (manager.clone is not None) == bool(original)
