"""When a repository is written, unlocked and pruned. tests/cluster/backups runs the real restic."""

import os
from datetime import UTC, datetime, timedelta
from pathlib import Path
from random import Random
from types import SimpleNamespace
from unittest.mock import ANY, AsyncMock

import pytest

from flota.integrations.restic import program
from flota.integrations.restic.access import ResticError
from flota.integrations.restic.keys import change_keys
from flota.integrations.restic.outcome import Report
from flota.integrations.restic.preparation import prepare
from flota.integrations.restic.repository import Repository
from flota.integrations.restic.upkeep import Spared, find_damage, tend
from flota.manager.clocks.clock import SystemClock
from flota.manager.volumes.backups import statuses
from flota.v1.backups_pb2 import BackupRepository, BackUpResponse, BackupStatus, ChangeKeysRequest, SaveVolumeRequest
from flota.v1.specs_pb2 import BackupPlan
from tests.simulation.volumes.restic import Restic

KEEP_ONE = BackupPlan(keep_last=1)


class FaultyRestic(Restic):
    """Adds passwords, a lock, unreadable files, and a command that fails."""

    def __init__(self):
        super().__init__(SimpleNamespace(rng=Random(0), clock=SystemClock()))
        self.passwords = {"old"}
        self.lock = None
        self.has_unreadable_files = False
        self.bad_files = []
        self.failing, self.failure = None, "Fatal: repository contains errors"

    async def run(self, command, environment, **streams):
        if self.failing in command:
            raise failure(self.failure)
        if command[0] == "restic" and password_of(command) not in self.passwords:
            raise failure("Fatal: wrong password or no key found")
        if "locks" in command:
            os.write(streams["stdout"], b"id" if self.lock else b"")
            return b""
        output = await super().run(command, environment, **streams)
        if "backup" in command and self.has_unreadable_files:
            report = Report()
            report.disk_errors = self.bad_files
            raise program.Incomplete("no such file or directory", output, report)
        return output

    def _cat(self, volume, command, _):
        return self.lock if "lock" in command else super()._cat(volume)

    def _unlock(self, volume, command, _):
        if "--remove-all" in command:
            self.lock = None

    def _key(self, volume, command, _):
        if "add" in command:
            self.passwords.add(Path(command[-1]).read_text())
        elif "remove" in command:
            self.passwords.remove(command[-1])
        return [{"id": password, "current": password == password_of(command)} for password in sorted(self.passwords)]


def failure(line):
    (report := Report()).add(line)
    outcome, cause = report.verdict(1)
    return ResticError(cause, outcome, report)


def password_of(command):
    return Path(command[command.index("--password-file") + 1]).read_text()


@pytest.fixture
def restic(monkeypatch):
    restic = FaultyRestic()
    monkeypatch.setattr(program, "run", restic.run)
    with restic.without_delays():
        yield restic


def repository_at(folder, volume):
    return Repository(BackupRepository(url=str(folder), volume=volume, password=b"old"))


@pytest.fixture
async def repository(restic, tmp_path):
    repository = repository_at(tmp_path, "data")
    await prepare(repository, {})
    return repository


@pytest.fixture
def back_up(repository, tmp_path):
    async def back_up(scheduled_by="db", live=False, **fields):
        made = BackUpResponse(snapshot={"cluster_id": "c1", "origin": "first", "node": "writer"} | fields)
        made.warning = await repository.save(tmp_path, made.snapshot, scheduled_by, live)
        return made

    return back_up


@pytest.mark.parametrize(
    ("volume", "expected", "words"),
    [
        ("logs", {"logs": ""}, "the repository with the earlier backups is missing"),
        ("data", {"data": "another id"}, "has another repository"),
        ("logs", {"files": ""}, "the repositories of other backups are missing"),
        ("logs", {"data": "another id"}, "the repositories of other backups are missing"),
    ],
)
async def test_a_target_without_the_earlier_backups_is_refused(restic, repository, tmp_path, volume, expected, words):
    with pytest.raises(ResticError, match=words):
        await prepare(repository_at(tmp_path, volume), expected)
    assert list(restic.kept) == ["data"]
    assert await prepare(repository_at(tmp_path, volume), {"data": await repository.id()})


@pytest.mark.parametrize("failing", ["test", "cat"], ids=["no directory", "unreadable repository"])
async def test_a_failing_target_does_not_count_as_empty(restic, repository, failing):
    restic.failing = failing
    with pytest.raises(ResticError):
        await repository.snapshots()


@pytest.mark.parametrize(
    ("host", "minutes", "is_removed"),
    [("lost", 7, True), ("writer", 7, True), ("lost", 5, False), ("laptop", 7, False)],
)
async def test_only_a_nodes_lock_that_is_no_longer_renewed_is_removed(
    restic, repository, back_up, host, minutes, is_removed
):
    await back_up()
    restic.lock = {"hostname": host, "time": (datetime.now(UTC) - timedelta(minutes=minutes)).isoformat()}
    assert await repository.is_in_use() == (minutes == 5)
    await prepare(repository, {}, lost_hosts=["lost"])
    assert (restic.lock is None) == is_removed


async def test_only_a_live_backup_may_lack_files(restic, repository, back_up):
    restic.has_unreadable_files = True
    with pytest.raises(ResticError, match="some files could not be read"):
        await back_up()
    live = await back_up(live=True)
    assert "some files could not be read" in live.warning
    assert [backup.id for backup in await repository.snapshots()] == [live.snapshot.id]


@pytest.mark.parametrize("live", [False, True])
async def test_a_backup_that_meets_a_disk_error_fails_and_displaces_no_good_one(restic, repository, back_up, live):
    good = await back_up(live=live)
    restic.has_unreadable_files, restic.bad_files = True, ["_data/tables/rows"]
    with pytest.raises(program.UnreadableSource, match="'tables/rows' cannot be read"):
        await back_up(live=live)
    assert [backup.id for backup in await repository.snapshots()] == [good.snapshot.id]


@pytest.mark.parametrize(
    ("error", "unreadable"),
    [
        ('{"Op":"read","Path":"_data/rows","Err":5}', ["/v/_data/rows"]),
        ('{"message":"read _data/rows: input/output error"}', ["/v/_data/rows"]),
        ('{"Op":"lstat","Path":"_data/rows","Err":2}', []),
        ('{"message":"open _data/rows: permission denied"}', []),
        ("{}", []),
    ],
)
async def test_a_disk_error_is_found_among_many_vanished_files(error, unreadable):
    line = '{{"message_type":"error","error":{},"during":"archival","item":"/v/_data/rows"}}'.format
    script = 'echo "$1" >&2; yes "$2" | head -n 2000 >&2; exit 3'
    with pytest.raises(program.Incomplete) as raised:
        await program.run(["sh", "-c", script, "sh", line(error), line('{"Err":2}')], dict(os.environ), timeout=30)
    assert raised.value.report.disk_errors == unreadable


async def test_a_failed_check_is_reported_and_no_backup_expires(restic, repository, back_up):
    await back_up()
    made = await back_up()
    assert not await find_damage(repository)
    restic.failing = "--read-data"
    await tend(
        repository, SaveVolumeRequest(plan=KEEP_ONE, scheduled_by="db", check=True, full_check=True), made, Spared()
    )
    assert (made.check_failed, made.fully_checked) == (True, False)
    assert "the check of its repository failed" in made.error
    assert await find_damage(repository)
    assert len(await repository.snapshots()) == 2


@pytest.mark.parametrize(
    ("line", "is_error"),
    [
        ("unable to create lock in backend: repository is already locked by PID 7 on staging", False),
        ("Fatal: unable to open config file: dial tcp 192.0.2.1:443: connect: connection refused", True),
        ("error: error loading index 0c4a6553: Access Denied.", True),
    ],
)
async def test_a_check_that_cannot_run_is_no_damage_and_is_repeated(restic, repository, back_up, line, is_error):
    await back_up()
    made = await back_up()
    restic.failing, restic.failure = "check", line
    await tend(
        repository, SaveVolumeRequest(plan=KEEP_ONE, scheduled_by="db", check=True, full_check=True), made, Spared()
    )
    assert (made.check_failed, made.fully_checked, made.check_postponed) == (False, False, True)
    assert (bool(made.error), bool(made.warning)) == (is_error, not is_error)
    assert not await find_damage(repository)
    assert len(await repository.snapshots()) == 2
    statuses.note_backup(status := BackupStatus(), made, "n1", "/nas", checked=True, now=1e9)
    assert statuses.needs_check(status, now=1e9)


async def test_retention_spares_protected_and_manual_backups_and_those_of_other_owners(repository, back_up):
    await back_up()
    protected = await back_up()
    manual = await back_up(scheduled_by="")
    others = [await back_up(**{field: "other"}) for field in ("scheduled_by", "cluster_id", "origin")]
    newest = await back_up()
    await tend(
        repository,
        SaveVolumeRequest(plan=KEEP_ONE, scheduled_by="db"),
        newest,
        Spared(protected=[protected.snapshot.id]),
    )
    kept = {backup.id for backup in await repository.snapshots()}
    assert kept == {made.snapshot.id for made in (protected, manual, *others, newest)}


@pytest.mark.parametrize(
    ("step", "passwords"),
    [
        (ChangeKeysRequest.STEP_INSPECT, {"old"}),
        (ChangeKeysRequest.STEP_ADD, {"old", "new"}),
        (ChangeKeysRequest.STEP_REPLACE, {"new"}),
    ],
)
async def test_only_the_last_step_of_a_password_change_removes_the_old_key(
    restic, repository, tmp_path, step, passwords
):
    (tmp_path / "volumes/data/keys/1").mkdir(parents=True)
    target = {"url": str(tmp_path), "password": b"new"}
    response = await change_keys(ChangeKeysRequest(step=step, target=target, old_passwords=[b"wrong", b"old"]))
    assert (list(response.repository_ids), response.lacked_key) == (["data"], True)
    assert restic.passwords == passwords


async def test_a_listed_backup_has_its_owner_its_set_and_its_place_in_history(repository, back_up):
    made = await back_up(
        labels={"stack": "shop", "shared": "blog,wiki"},
        options={"type": "nfs", "o": "addr=nas,rw"},
        users={"services": ["api", "db"]},
        set_id="set",
        other_volumes=["logs", "files"],
        former_origins=["earlier"],
        epoch=2,
        generation=3,
        branch_id=4,
        branch_count=5,
        history={"branches": [{"id": 4, "count": 5}]},
        size_bytes=100,
        hole_bytes=60,
        images=[{"snapshot_id": "1", "reference": "app:2"}],
    )
    [listed] = await repository.snapshots()
    listed.ClearField("time")
    assert listed == made.snapshot


async def kept_ids(repository):
    return {backup.id for backup in await repository.snapshots()}


@pytest.mark.parametrize(("plan", "scheduled_by"), [(BackupPlan(), "db"), (KEEP_ONE, "")], ids=["no counts", "manual"])
async def test_no_retention_follows_a_manual_backup_or_a_plan_without_counts(
    restic, repository, back_up, plan, scheduled_by
):
    await back_up(scheduled_by)
    made = await back_up(scheduled_by)
    restic.failing = "forget"
    await tend(repository, SaveVolumeRequest(plan=plan, scheduled_by=scheduled_by), made, Spared())
    assert not made.error


async def test_retention_keeps_a_diverged_backup_and_says_so(repository, back_up):
    diverged, _, newest = [await back_up() for _ in range(3)]
    await tend(
        repository,
        SaveVolumeRequest(plan=KEEP_ONE, scheduled_by="db"),
        newest,
        Spared(has_diverged=lambda one: one.id == diverged.snapshot.id),
    )
    assert await kept_ids(repository) == {diverged.snapshot.id, newest.snapshot.id}
    assert "writes that the volume may lack: 1" in newest.warning


async def test_retention_keeps_the_new_backup_although_an_earlier_one_has_a_later_date(repository, back_up):
    made = await back_up()
    await back_up()
    await tend(repository, SaveVolumeRequest(plan=KEEP_ONE, scheduled_by="db"), made, Spared())
    assert made.snapshot.id in await kept_ids(repository)


@pytest.mark.parametrize("volume", ["data", ""], ids=["volume", "swarm"])
async def test_retention_removes_expired_backups(restic, tmp_path, volume):
    repository = repository_at(tmp_path, volume)
    await prepare(repository, {})
    for _ in range(2):
        made = BackUpResponse(snapshot={"cluster_id": "c1", "origin": "first"})
        await repository.save(tmp_path, made.snapshot, "db", False)
    await tend(repository, SaveVolumeRequest(plan=KEEP_ONE, scheduled_by="db"), made, Spared())
    assert await kept_ids(repository) == {made.snapshot.id}


async def test_a_failed_removal_is_not_reported_as_a_failed_check(restic, repository, back_up):
    await back_up()
    made = await back_up()
    restic.failing = "forget"
    await tend(
        repository, SaveVolumeRequest(plan=KEEP_ONE, scheduled_by="db", check=True, full_check=True), made, Spared()
    )
    assert (made.check_failed, made.fully_checked) == (False, True)
    assert "the removal of old ones failed" in made.error


@pytest.mark.parametrize(("check", "failing"), [(False, "check"), (True, "--read-data")])
async def test_no_more_is_checked_than_was_asked_for(restic, repository, back_up, check, failing):
    made = await back_up()
    restic.failing = failing
    await tend(repository, SaveVolumeRequest(plan=KEEP_ONE, scheduled_by="db", check=check), made, Spared())
    assert not made.error


async def test_only_the_named_backups_are_removed(repository, back_up):
    named, other = await back_up(), await back_up()
    await repository.forget([named.snapshot.id])
    assert await kept_ids(repository) == {other.snapshot.id}


async def test_nothing_is_pruned_if_all_expired_backups_are_protected(restic, repository, back_up):
    protected, newest = await back_up(), await back_up()
    restic.failing = "prune"
    await tend(
        repository,
        SaveVolumeRequest(plan=KEEP_ONE, scheduled_by="db"),
        newest,
        Spared(protected=[protected.snapshot.id]),
    )
    assert not newest.error


@pytest.mark.parametrize(("free_bytes", "limits"), [(100, ["--max-repack-size=50"]), (None, [])])
async def test_a_removal_unlocks_first_and_repacks_into_half_of_the_free_space(repository, free_bytes, limits):
    calls = AsyncMock(**{"run.return_value": b""})
    repository.unlock, repository.run = calls.unlock, calls.run
    repository._free_bytes = AsyncMock(return_value=free_bytes)
    await repository.forget(["1"])
    assert calls.mock_calls[0][0] == "unlock"
    calls.run.assert_called_with(["prune", "--quiet", *limits], ANY)
