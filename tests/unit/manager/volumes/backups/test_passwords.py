"""A target's stored password opens its repository wherever a password change stops.

The node is simulated. The row backup-password-unfinished of tests/cluster/problems changes real keys.
"""

import copy

import pytest

from flota.rpc.errors import FailedPrecondition, Unavailable
from flota.v1.backups_pb2 import BackupStatus, ChangeKeysRequest, ChangeKeysResponse, SetBackupTargetRequest
from flota.v1.objects_pb2 import Secret
from tests.unit.manager.volumes.backups.swarm import in_virtual_time

OLD, NEW = b"x", b"y"


class Storage:
    """One repository. The response of the step `lost` never arrives."""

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

    async def prepared(swarm):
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
