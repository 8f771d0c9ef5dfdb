"""Shared, append-only and full targets, and unreadable backups, with real restic and without daemons."""

import asyncio
import hashlib
import math
import os
import re
import shutil
import subprocess

import pytest

from flota.admin.recovery.target_contents import repository
from flota.integrations.restic import program
from flota.integrations.restic.access import ResticError
from flota.integrations.restic.creation import turn_to_create
from flota.integrations.restic.outcome import Outcome
from flota.integrations.restic.preparation import prepare
from flota.integrations.restic.snapshots import choose
from flota.integrations.restic.target_files import TargetFiles
from flota.integrations.restic.upkeep import Spared, find_damage, tend
from flota.manager.volumes.backups.images import ImageBackups
from flota.v1.backups_pb2 import BackupRepository, BackUpResponse, SaveVolumeRequest
from flota.v1.specs_pb2 import BackupPlan
from tests.cluster.backups import cheap_keys
from tests.cluster.backups.bucket import FULL, PASSWORD, REFUSED, proxy, s3_server

pytestmark = pytest.mark.needs("restic")
KEEP_ONE = BackupPlan(keep_last=1)


@pytest.fixture(autouse=True)
def _normal_priority(monkeypatch):
    """Other tests would starve a restic of low priority."""
    monkeypatch.setattr(program, "_LOW_PRIORITY_FROM", math.inf)


@pytest.fixture
def stored(tmp_path):
    (stored := tmp_path / "s3/bucket/target").mkdir(parents=True)
    return stored


@pytest.fixture
def directory(stored):
    return BackupRepository(url=str(stored), password=PASSWORD)


@pytest.fixture
def rules():
    """The faults of the bucket, by a pattern of the request."""
    return {}


@pytest.fixture
def bucket(stored, tmp_path, rules):
    def fault_of(request):
        return next((fault for pattern, fault in rules.items() if re.search(pattern, request)), None)

    with s3_server(tmp_path / "s3") as port, proxy(port, fault_of) as access:
        yield access


@pytest.fixture
def back_up(tmp_path):
    async def back_up(into, size=10, **fields):
        (data := tmp_path / "data").mkdir(exist_ok=True)
        (data / "rows").write_bytes(os.urandom(size))
        made = BackUpResponse(repository_id=await prepare(into, {}), snapshot={"cluster_id": "ours"} | fields)
        await into.save(data, made.snapshot, "db")
        return made

    return back_up


async def test_an_unreadable_backup_is_named_stops_retention_and_can_be_removed(directory, stored, back_up):
    db = repository(directory, "db")
    older, torn = [(await back_up(db)).snapshot.id[:8] for _ in range(2)]
    [file] = stored.glob(f"volumes/db/snapshots/{torn}*")
    os.truncate(file, file.stat().st_size - 1)
    listing = await db.listing()
    with pytest.raises(ResticError, match=f"backup {torn} cannot be read .invalid data.* --backup {older}"):
        choose(listing.snapshots, "", listing.unreadable)
    assert choose(listing.snapshots, older, listing.unreadable) == listing.snapshots[0]
    made = await back_up(db)
    await tend(db, SaveVolumeRequest(plan=KEEP_ONE, scheduled_by="db", check=True), made, Spared())
    assert (made.error, made.check_postponed, made.listed.unreadable) == ("", True, listing.unreadable)
    assert len(list(file.parent.iterdir())) == 3
    await db.forget([file.name])
    await tend(db, SaveVolumeRequest(plan=KEEP_ONE, scheduled_by="db", check=True, full_check=True), made, Spared())
    assert (made.error, made.fully_checked, len(await db.snapshots())) == ("", True, 1)


@pytest.mark.needs("rclone")
async def test_an_unreadable_backup_that_cannot_be_deleted_is_named_by_path(directory, stored, bucket, rules, back_up):
    await back_up(repository(directory, "db"))
    [file] = stored.glob("volumes/db/snapshots/*")
    other = file.with_name(hashlib.sha256(bytes(99)).hexdigest())
    other.write_bytes(bytes(99))
    rules[f"^DELETE .*/{other.name}"] = REFUSED
    with pytest.raises(ResticError, match=f"delete volumes/db/snapshots/{other.name} there yourself"):
        await repository(bucket, "db").forget([other.name])


@pytest.mark.needs("rclone")
async def test_no_image_is_removed_while_the_swarms_backups_cannot_be_listed(directory, bucket, rules, back_up):
    used, _ = [(await back_up(repository(directory, images=True))).snapshot.id[:8] for _ in range(2)]
    made = await back_up(repository(directory), images=[{"snapshot_id": used}])
    for faults, left in (({"prefix=target/swarm/snapshots": REFUSED}, 2), ({}, 1)):
        rules.clear()
        rules.update(faults)
        made.error = ""
        await ImageBackups(None, None, None).tend(SaveVolumeRequest(repository=bucket, cluster_id="ours"), made)
        assert ("AccessDenied" in made.error) == bool(faults)
        assert len(await repository(directory, images=True).snapshots()) == left


@pytest.mark.needs("rclone")
@pytest.mark.parametrize("kind", ["directory", "bucket"])
async def test_swarms_that_begin_at_once_share_one_repository(kind, request, stored):
    # cheap_keys.py leaves an existing directory to restic.
    (stored / "swarm").mkdir()
    access = request.getfixturevalue(kind)
    ids = await asyncio.gather(*(prepare(repository(access), {}) for _ in range(3)))
    assert set(ids) == {await repository(access).id()}
    assert (len(list(stored.glob("swarm/keys/*"))), os.listdir(stored)) == (1, ["swarm"])


async def test_the_key_of_an_init_that_takes_no_turn_is_kept(directory, stored, monkeypatch):
    names = TargetFiles.names

    async def init_and_list(files, prefix):
        if prefix == "swarm/keys/" and not (stored / "swarm").exists():
            cheap_keys.create(stored / "swarm", PASSWORD)
        return await names(files, prefix)

    monkeypatch.setattr(TargetFiles, "names", init_and_list)
    assert await prepare(repository(directory), {})


async def test_the_marker_of_a_lost_swarm_is_removed(directory, stored):
    files = TargetFiles(directory)
    lost = turn_to_create(files, "swarm", repository(directory).id, 0)
    await lost.__aenter__()
    [marker] = stored.iterdir()
    async with turn_to_create(files, "swarm", repository(directory).id, 0):
        assert not marker.exists()
    await lost.__aexit__(None, None, None)


async def test_the_keys_of_other_inits_are_removed(directory, stored, tmp_path, back_up):
    made = await back_up(repository(directory))
    [own] = stored.glob("swarm/keys/*")
    # restic tries the keys in the order of the directory.
    while "is damaged" not in str((await asyncio.gather(repository(directory).id(), return_exceptions=True))[0]):
        cheap_keys.create(other := tmp_path / os.urandom(4).hex(), PASSWORD)
        shutil.copytree(other / "keys", own.parent, dirs_exist_ok=True)
        own.rename(tmp_path / "key").rename(own)
    assert await prepare(repository(directory), {}) == made.repository_id
    assert own.exists()


async def test_a_repository_without_config_is_created_again_only_if_it_has_no_backups(directory, stored, back_up):
    await prepare(repository(directory), {})
    (stored / "swarm/config").unlink()
    await back_up(repository(directory))
    [key] = stored.glob("swarm/keys/*")
    (stored / "swarm/config").unlink()
    with pytest.raises(ResticError, match="has backups, but no file `config`"):
        await prepare(repository(directory), {})
    assert key.exists()


@pytest.mark.needs("rclone")
@pytest.mark.parametrize("refused", ["^DELETE .*/(data|index|snapshots)/", "^DELETE (?!.*/locks/)(?!.*/0{64})"])
async def test_an_append_only_bucket_has_good_backups_that_do_not_expire(refused, directory, bucket, rules, back_up):
    await back_up(repository(directory, "db"))
    rules[refused], db = REFUSED, repository(bucket, "db")
    made = await back_up(db)
    await tend(db, SaveVolumeRequest(plan=KEEP_ONE, scheduled_by="db"), made, Spared())
    assert (made.error, made.warning, made.expiry_refused) == ("", "", True)
    with pytest.raises(ResticError, match=r"refuses deletions|AccessDenied"):
        await db.forget([one.id for one in await db.snapshots()])
    assert (len(await db.snapshots()), await find_damage(db)) == (2, "")
    rules.clear()
    made = await back_up(db)
    await tend(db, SaveVolumeRequest(plan=KEEP_ONE, scheduled_by="db"), made, Spared())
    assert (made.HasField("expiry_refused"), made.expiry_refused, len(await db.snapshots())) == (True, False, 1)


@pytest.mark.needs("rclone")
async def test_no_exclusive_lock_is_left_in_a_bucket_that_deletes_nothing(directory, stored, bucket, rules, back_up):
    _, made = [await back_up(repository(directory, "db")) for _ in range(2)]
    rules["^DELETE"] = REFUSED
    await tend(
        repository(bucket, "db"),
        SaveVolumeRequest(plan=KEEP_ONE, scheduled_by="db", check=True, full_check=True),
        made,
        Spared(),
    )
    assert (made.error, made.fully_checked, made.expiry_refused) == ("", True, True)
    assert not list(stored.glob("volumes/db/locks/*"))


@pytest.mark.needs("rclone")
async def test_a_bucket_over_its_quota_is_called_full(directory, bucket, rules, back_up):
    made = await back_up(repository(directory, "db"))
    rules["^PUT"] = FULL
    with pytest.raises(ResticError, match=r"the target is full: .*QuotaExceeded; .* raise the quota"):
        await repository(bucket, "db").forget([made.snapshot.id])


@pytest.mark.needs("CAP_SYS_ADMIN")
async def test_a_full_directory_says_so_and_a_removal_makes_room(directory, stored, back_up):
    db = repository(directory, "db")
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=3m", "none", stored], check=True)  # noqa: ASYNC221
    try:
        await back_up(db, 2 << 20)
        with pytest.raises(ResticError, match=r"^the target is full: .*no space left") as raised:
            await back_up(db, 2 << 20)
        assert raised.value.outcome is Outcome.FULL
        ids = [one.id for one in await db.snapshots()]
        (stored / "other").write_bytes(bytes(shutil.disk_usage(stored).free))
        with pytest.raises(ResticError, match=r"the target is full: .* delete another file there"):
            await db.forget(ids)
        (stored / "other").unlink()
        await db.forget(ids)
        await back_up(db, 2 << 20)
    finally:
        subprocess.run(["umount", stored], check=True)  # noqa: ASYNC221
