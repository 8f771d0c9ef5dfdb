"""The order of the swarm's own backups, with real restic and without daemons."""

import os
import shutil
from types import SimpleNamespace

import pytest

from flota.integrations.restic.repository import Repository
from flota.integrations.restic.snapshots import choose
from flota.manager.volumes.backups.jobs import BackupJobs
from flota.v1.backups_pb2 import BackupRepository, BackupStatus, SaveVolumeRequest
from flota.v1.types_pb2 import VolumeHistory
from tests.unit.manager.control.cluster import ControlPlane

pytestmark = pytest.mark.needs("restic")


async def test_the_last_backup_is_chosen_after_the_clock_was_set_back(tmp_path, monkeypatch):
    async def swarm_file():
        yield SimpleNamespace(data=b"state")

    restic, wrapper = shutil.which("restic"), tmp_path / "restic"
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    wrapper.touch(0o755)
    cluster, access = ControlPlane(), BackupRepository(url=str(tmp_path), password=b"secret")
    await cluster.begin()
    for year in (2031, 2030):
        dated = f'case " $* " in *" backup "*) set -- "$@" --time "{year}-01-01 00:00:00";; esac'
        wrapper.write_text(f'#!/bin/sh\n{dated}\nexec {restic} "$@"\n')
        clock = SimpleNamespace(now=lambda year=year: (year - 1970) * 365.25 * 86400)
        jobs = BackupJobs(cluster.store, clock, None, "", swarm_file)
        made = await jobs._save_swarm(SaveVolumeRequest(repository=access, cluster_id="ours"), VolumeHistory())
        await cluster.put(BackupStatus(id=str(year), last=made.snapshot))
    assert choose(await Repository(access).snapshots(), "").time.ToDatetime().year == 2030
