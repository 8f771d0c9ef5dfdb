"""A target's stored password opens its repository wherever a password change stops.

The node is simulated. The row backup-password-unfinished of tests/cluster/problems changes real keys.
"""

import copy

import pytest

from flota.rpc.errors import FailedPrecondition, Unavailable
from flota.v1.backups_pb2 import (
    BackupStatus,
    BackupTarget,
    ChangeKeysRequest,
    ChangeKeysResponse,
    SetBackupTargetRequest,
)
from flota.v1.objects_pb2 import Secret
from tests.unit.manager.volumes.backups.swarm import in_virtual_time
from tests.unit.manager.volumes.objects import DOWN, node

OLD, NEW = b"x", b"y"


class Storage:
    """One repository, which all nodes share. The response of the step `lost` never arrives."""

    def __init__(self, keys, lost=None):
        self.keys = set(keys)
        self.lost = lost

    async def change_keys(self, request):
        lacked_key = request.target.password not in self.keys
        if request.step >= ChangeKeysRequest.STEP_ADD:
            self.keys.add(request.target.password)
        if request.step == ChangeKeysRequest.STEP_REPLACE:
            self.keys -= set(request.old_passwords)
        if request.step == self.lost:
            raise Unavailable("the target does not answer")
        return ChangeKeysResponse(repository_ids={"data": "id"}, lacked_key=lacked_key)


def play(monkeypatch, storage, story, has_backup=True):
    monkeypatch.setattr("flota.manager.volumes.backups.passwords.change_keys", storage.change_keys)

    async def ask(node_id, method, request, kind):
        assert method.endswith("ChangeKeys")
        if node_id == "down":
            raise Unavailable("the node is down")
        return await storage.change_keys(request)

    async def prepared(swarm):
        swarm.ask = ask
        await swarm.put(Secret(id="new", spec={"annotations": {"name": "new"}, "data": NEW}))
        if has_backup:
            await swarm.put(BackupStatus(id="s", target="nas", volume="data", last={"id": "1"}, repository_id="id"))
        await story(swarm)

    in_virtual_time(prepared)()


async def update(swarm):
    target = copy.deepcopy(swarm.store.backup_targets.by_name("nas"))
    target.password_secret = "new"
    stored = await swarm.calls.SetBackupTarget(SetBackupTargetRequest(target=target), None)
    assert (stored.password_secret, stored.retired_secret_ids) == ("new", [])


@pytest.mark.parametrize("lost", ChangeKeysRequest.Step.values())
def test_an_interrupted_change_leaves_a_working_password_and_can_be_repeated(monkeypatch, lost):
    storage = Storage([OLD], lost)

    async def story(swarm):
        with pytest.raises(FailedPrecondition, match="does not answer"):
            await update(swarm)
        stored = swarm.store.backup_targets.by_name("nas").password_secret
        assert swarm.store.secrets.by_name(stored).spec.data in storage.keys
        storage.lost = None
        await update(swarm)

    play(monkeypatch, storage, story)
    assert storage.keys == {NEW}


def test_a_password_that_opens_the_repository_is_only_stored(monkeypatch):
    storage = Storage([OLD, NEW])
    play(monkeypatch, storage, update)
    assert storage.keys == {OLD, NEW}


def test_a_target_without_backups_need_not_answer(monkeypatch):
    play(monkeypatch, Storage([], ChangeKeysRequest.STEP_INSPECT), update, has_backup=False)


@pytest.mark.parametrize(("url", "keys"), [("/mnt/", {OLD, NEW}), ("/usb", {NEW})])
def test_the_old_key_stays_only_for_another_target_at_the_same_url(monkeypatch, url, keys):
    storage = Storage([OLD])

    async def story(swarm):
        await swarm.put(BackupTarget(id="other", name="other", url=url, password_secret="password"))
        await update(swarm)

    play(monkeypatch, storage, story)
    assert storage.keys == keys


async def refused_update(swarm):
    with pytest.raises(FailedPrecondition, match="keeps its password"):
        await update(swarm)
    assert swarm.store.backup_targets.by_name("nas").password_secret == "password"


@pytest.mark.parametrize("step", [ChangeKeysRequest.STEP_INSPECT, ChangeKeysRequest.STEP_ADD])
def test_the_password_stays_if_the_storage_is_unmounted_before_it_has_the_new_key(monkeypatch, step):
    class Unmounted(Storage):
        async def change_keys(self, request):
            return ChangeKeysResponse() if request.step >= step else await super().change_keys(request)

    play(monkeypatch, Unmounted([OLD]), refused_update)


@pytest.mark.parametrize(("target", "outcome"), [("nas", refused_update), ("usb", update)])
def test_a_node_that_is_down_blocks_the_change_only_if_it_has_backups_of_the_target(monkeypatch, target, outcome):
    async def story(swarm):
        await swarm.put(node("down", state=DOWN))
        await swarm.put(BackupStatus(id="logs", target=target, volume="logs", last={"id": "2"}, node_id="down"))
        await outcome(swarm)

    play(monkeypatch, Storage([OLD]), story)


def test_a_directory_on_another_node_gets_the_new_key_although_its_volume_has_moved_away(monkeypatch):
    remote = Storage([OLD])

    async def story(swarm):
        swarm.ask = lambda node_id, method, request, kind: remote.change_keys(request)
        await swarm.put(node("former-home"))
        await update(swarm)

    play(monkeypatch, Storage([OLD]), story)
    assert remote.keys == {NEW}
