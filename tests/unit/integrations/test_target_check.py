"""A new backup target is tried, and keeps no trace of that."""

import pytest

from flota.integrations.restic.target_check import why_unusable
from flota.v1.backups_pb2 import BackupRepository


@pytest.mark.needs("restic")
async def test_a_directory_must_exist_and_stays_empty(tmp_path):
    access = BackupRepository(url=f"{tmp_path}/share", password=b"secret")
    assert "No such file or directory" in await why_unusable(access)
    (tmp_path / "share").mkdir()
    assert await why_unusable(access) == ""
    (tmp_path / "share").rmdir()
