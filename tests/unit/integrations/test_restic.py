"""The arguments and environment of restic, and the handling of its failures."""

import asyncio
import os
import socket
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from flota.base.processes import memory_budgets
from flota.integrations.restic import preparation, program
from flota.integrations.restic.access import ResticError, check_access, parse_url, restic_settings
from flota.integrations.restic.preparation import prepare
from flota.integrations.restic.repository import Repository
from flota.integrations.restic.snapshots import choose
from flota.v1.backups_pb2 import BackupRepository, BackupSnapshot


@pytest.mark.parametrize(
    "url", ["backups", "/a/../b", "/a\nb", "sftp://host/a", "sftp://a@host:0/a", "s3:https://host", "rest:http://h/"]
)
def test_invalid_urls_are_refused(url: str) -> None:
    with pytest.raises(ResticError, match="is needed"):
        parse_url(url)


@pytest.mark.parametrize("login", ["sftp://ann:hunter2", "sftp:ann:hunter2", "s3:https://ID:hunter2/hunter2"])
def test_a_password_in_a_url_is_refused_and_redacted(login: str) -> None:
    with pytest.raises(ResticError, match=r"host/backups.*without a password") as refusal:
        parse_url(f"{login}@host/backups")
    assert "hunter2" not in str(refusal.value)


@pytest.mark.parametrize(
    ("url", "credentials", "why"),
    [
        ("s3:https://host/b", b"", "S3 needs credentials"),
        ("s3:https://host/b", b"AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY= # to do", "S3 needs credentials"),
        ("s3:https://host/b", "AWS_ACCESS_KEY_ID=a".encode("utf-16"), "not text in UTF-8"),
        ("s3:https://host/b", b"AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=", "S3 needs credentials"),
        ("s3:https://host/b", b"AWS_ACCESS_KEY_ID=a\nREGION=b", "line 2"),
        ("sftp://a@host/b", b"hunter2", "a private key"),
        ("sftp://a@host/b", b"-----BEGIN OPENSSH PRIVATE KEY-----", "ssh-keyscan"),
    ],
)
def test_credentials_must_fit_the_url(url: str, credentials: bytes, why: str) -> None:
    with pytest.raises(ResticError, match=why):
        check_access(BackupRepository(url=url, password=b"x", credentials=credentials))


def test_no_secret_is_in_the_command_line() -> None:
    keys = b"[default]\r\naws_access_key_id = id\r\nexport AWS_SECRET_ACCESS_KEY='hunter3'\r\n"
    access = BackupRepository(url="s3:https://host/b/", volume="db", password=b"hunter2", credentials=keys)
    with restic_settings(access) as (options, environment):
        assert Path(options[1]).read_bytes() == b"hunter2"
    assert "hunter" not in " ".join(options)
    assert options[-1] == "s3:https://host/b/volumes/db"
    assert (environment["AWS_ACCESS_KEY_ID"], environment["AWS_SECRET_ACCESS_KEY"]) == ("id", "hunter3")


async def test_a_program_without_progress_is_killed(tmp_path: Path) -> None:
    status = '{"message_type":"status","bytes_done":1}'
    script = f"echo $$ >{tmp_path}/pid; echo retrying >&2; while sleep 0.02; do echo '{status}'; done"
    with pytest.raises(ResticError, match=r"no progress for 1 s: retrying"):
        await program.run(["sh", "-c", script], {"PATH": "/usr/bin:/bin"}, timeout=1)
    pid = await asyncio.to_thread((tmp_path / "pid").read_text)
    assert not await asyncio.to_thread(Path(f"/proc/{pid.strip()}").exists)


@pytest.mark.parametrize(
    ("bytes_per_poll", "outcome"),
    [
        pytest.param(1 << 19, nullcontext(), id="an upload is progress"),
        pytest.param(100, pytest.raises(ResticError, match="no progress"), id="keepalives are not"),
    ],
)
async def test_a_slow_upload_extends_the_timeout(monkeypatch, bytes_per_poll, outcome) -> None:
    monkeypatch.setattr(program.ProgramTraffic, "POLL_INTERVAL", 0.01)
    monkeypatch.setattr(program.ProgramTraffic, "poll", lambda _: bytes_per_poll)
    with outcome:
        await program.run(["sleep", "1.5"], {"PATH": "/usr/bin:/bin"}, timeout=1)


@pytest.mark.needs("ssh")
async def test_the_message_of_ssh_is_reported_even_if_restic_drops_it() -> None:
    """restic forwards ssh's standard error from a goroutine, and may exit before that has run."""
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        access = BackupRepository(
            url=f"sftp://ann@127.0.0.1:{closed.getsockname()[1]}/backups",
            password=b"x",
            credentials=b"-----BEGIN OPENSSH PRIVATE KEY-----",
            server_keys="ssh-ed25519 AAAAC3Nz",
        )
        rest = "2>/dev/null; echo 'Fatal: unable to start the sftp session, error: EOF' >&2; exit 1"
        with pytest.raises(ResticError, match="Connection refused"), restic_settings(access) as (options, environment):
            await program.run(
                ["sh", "-c", f"{options[-1].removeprefix('sftp.command=')} {rest}"], environment, timeout=60
            )


def test_the_newest_backup_is_the_default_only_if_all_have_one_origin() -> None:
    full, empty = BackupSnapshot(id="a1", origin="lost"), BackupSnapshot(id="a2", origin="replacement")
    assert choose([full, BackupSnapshot(id="b", origin="lost")], "").id == "b"
    with pytest.raises(ResticError, match="2 different origins"):
        choose([full, empty], "")


def test_a_restored_volume_inherits_only_the_origins_of_its_backup() -> None:
    old, restored = BackupSnapshot(id="a", origin="old"), BackupSnapshot(id="b", origin="new", former_origins=["old"])
    assert choose([old, restored], "").id == "b"
    for snapshots in ([old, restored, old], [old, BackupSnapshot(origin="other"), restored]):
        with pytest.raises(ResticError, match="different origins"):
            choose(snapshots, "")


def test_an_ambiguous_backup_id_is_refused() -> None:
    with pytest.raises(ResticError, match="2 backups begin with 'a'"):
        choose([BackupSnapshot(id="a1"), BackupSnapshot(id="a2")], "a")


async def test_a_read_only_repository_runs_no_command_that_writes_or_locks(tmp_path: Path) -> None:
    repository = Repository(BackupRepository(url=str(tmp_path), password=b"secret", read_only=True))
    for write in (repository.save(tmp_path, BackupSnapshot(), ""), repository.forget(["1"])):
        with pytest.raises(ResticError, match="recovery drill"):
            await write


@pytest.mark.parametrize(("written", "limit"), [("max", 1024), (1 << 62, 1024), (16 << 20, 1024), (2 << 30, 2048)])
async def test_a_raised_memory_limit_is_used_and_named(tmp_path, monkeypatch, written, limit) -> None:
    monkeypatch.setattr(memory_budgets, "total_memory", lambda: 3 << 30)
    monkeypatch.setattr(memory_budgets, "_directory", tmp_path)
    (group := tmp_path / "programs").mkdir()
    (group / "memory.max").write_text(f"{written}\n")
    with pytest.raises(ResticError, match=f"lack of memory: the limit is {limit}MiB in {group}"):
        await program.run(["sh", "-c", "kill -9 $$"], {"PATH": "/usr/bin:/bin"}, timeout=60)


async def test_only_commands_with_a_long_timeout_have_a_low_priority() -> None:
    short, long = [int(await program.run(["nice"], {}, timeout=timeout)) for timeout in (60, 900)]
    assert (short, long) == (os.nice(0), min(os.nice(0) + 10, 19))


@pytest.mark.parametrize(
    ("url", "check_seconds", "expected"),
    [("sftp://ann@host/backups", 0.3, 60), ("sftp://ann@host/backups", 10.01, 150), ("/backups", 10, 60)],
    ids=["LAN", "far SFTP target", "slow disk"],
)
async def test_a_far_sftp_target_gets_more_time_for_a_new_repository(monkeypatch, url, check_seconds, expected):
    made, create = Repository(BackupRepository(url=url)), AsyncMock(return_value="new")
    monkeypatch.setattr(preparation, "time", SimpleNamespace(monotonic=iter([0, check_seconds]).__next__))
    monkeypatch.setattr(made, "id", AsyncMock(return_value=""))
    monkeypatch.setattr(preparation, "_create", create)
    assert await prepare(made, {}) == "new"
    create.assert_called_once_with(made, expected)
