"""The file that a manager streams for `flota backup create`."""

import copy
import io

import pytest

from flota.rpc.backups import read_backup
from flota.v1.control_pb2 import CreateBackupRequest


@pytest.mark.parametrize("unlock_key", [b"", b"k" * 32])
async def test_a_backup_holds_the_whole_store_and_autolock_encrypts_it(cluster, unlock_key):
    changed = copy.deepcopy(cluster.store.cluster)
    changed.unlock_key = unlock_key
    await cluster.put(changed)
    data = b"".join([message.data async for message in cluster.control.CreateBackup(CreateBackupRequest(), None)])
    backup = read_backup(io.BytesIO(data), "file")
    assert backup.snapshot(unlock_key) == b"".join(cluster.store.snapshot()())
    assert (backup.header.index, backup.header.objects["node"]) == (cluster.store.index, 1)
    assert (changed.root_ca.private_key in data) == (not unlock_key)
