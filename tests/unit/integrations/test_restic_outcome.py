"""The classification of what restic 0.14 to 0.19 prints. tests/cluster/backups provokes the installed restic."""

import json
import os

import pytest

from flota.integrations.restic import program
from flota.integrations.restic.access import ResticError
from flota.integrations.restic.outcome import Outcome, Report

ID = "1c88976c" + "0" * 56
STACK = "\ngithub.com/restic/restic/internal/restic.(*Lock).create\n\tlock.go:40\nruntime.goexit\n\tasm.s:1"
NO_CONFIG = "unable to open config file: stat /r/config: no such file or directory\nIs there a repository at…\n/r"
LOCKED = "unable to create lock in backend: repository is already locked by PID 7\nthe `unlock` command can be used"
ERRORS = "\nThe repository is damaged and must be repaired.\n\nFatal: repository contains errors"


def retry(request, cause):
    return f"{request} returned error, retrying after 552.33ms: {cause}\n"


def as_json(message):
    return json.dumps({"message_type": "exit_error", "code": 1, "message": message})


def source_error(**error):
    return json.dumps({"message_type": "error", "error": error, "during": "archival", "item": "/v/rows"})


CASES = {
    "a retry that worked": (0, retry("List(snapshot)", "Access Denied."), Outcome.DONE, ""),
    "a lock that stays": (0, "Remove(<lock/1>) failed: Access Denied.\nerror while unlocking: x", Outcome.DONE, ""),
    "0.14 skips a snapshot": (0, "could not load snapshot 1c88976c: invalid data", Outcome.INCOMPLETE, "1c88976c"),
    "0.15 skips a snapshot": (0, f'Ignoring "{ID}": Access Denied.', Outcome.INCOMPLETE, "Access Denied"),
    "a refused list": (0, "could not load snapshots: Access Denied.", Outcome.INCOMPLETE, "Access Denied"),
    "0.14 skips a file": (3, source_error(Err=13), Outcome.INCOMPLETE, "/v/rows: Permission denied"),
    "0.17 skips a file": (3, source_error(message="open rows: no such file"), Outcome.INCOMPLETE, "rows: no such file"),
    "0.14 misses the repository": (1, f"Fatal: {NO_CONFIG}", Outcome.MISSING, "no such file"),
    "0.18 misses it": (10, as_json(f"Fatal: repository does not exist: {NO_CONFIG}"), Outcome.MISSING, "no such file"),
    "a banner": (1, f"subprocess ssh: Access denied to others\nFatal: {NO_CONFIG}", Outcome.MISSING, "no such file"),
    "a refused config": (1, "Fatal: unable to open config file: Stat: Access Denied.", Outcome.REFUSED, "Denied"),
    "0.14 is locked": (1, LOCKED, Outcome.LOCKED, "PID 7"),
    "0.18 is locked": (11, as_json(LOCKED), Outcome.LOCKED, "PID 7"),
    "a wrong password": (1, "Fatal: wrong password or no key found", Outcome.REFUSED, "wrong password"),
    "a stack": (1, "write /r/locks/1-tmp: no space left on device" + STACK, Outcome.FULL, "no space left"),
    "a stack in JSON": (1, as_json("something new" + STACK), Outcome.FAILED, "something new"),
    "a panic": (2, "panic: nil map\n\ngoroutine 1 [running]:\nmain.run(0x1, 0x2)\n\ta.go:1", Outcome.FAILED, "nil map"),
    "unknown JSON": (1, 'something new\n{"message_type":"novel"}', Outcome.FAILED, "something new"),
    "a quota": (None, retry("Save(<data/1>)", "Bucket quota exceeded"), Outcome.FULL, "quota"),
    "silence": (None, retry("Load(<data/1>, 0, 0)", "InternalError"), Outcome.UNREACHABLE, "InternalError"),
    "a lost pack": (1, "pack 581a: does not exist" + ERRORS, Outcome.DAMAGED, "pack 581a"),
    "an unknown finding": (1, "error: tree 5 has a novel flaw" + ERRORS, Outcome.DAMAGED, "novel flaw"),
    "damage after a retry": (
        1, retry("List(data)", "connection reset") + "pack 581a: does not exist" + ERRORS, Outcome.DAMAGED, "pack 581a"
    ),
    "a check without the list of packs": (
        1, retry("List(data)", "SlowDown") + "SlowDown\npack 581a: does not exist" + ERRORS, Outcome.UNREACHABLE, "Slow"
    ),
    "a refused check": (1, "error for tree 4:\n  Load: Access Denied." + ERRORS, Outcome.REFUSED, "Denied"),
    "damage among refusals": (1, "Access Denied.\nPack ID does not match" + ERRORS, Outcome.DAMAGED, "not match"),
    "a failed restore": (
        1, "ignoring error for /big: too large\nFatal: There were 1 errors", Outcome.FAILED, "/big: too large"
    ),
    **{
        f"forget is refused with status {status}": (
            status,
            f"Remove(<snapshot/1>) failed: Access Denied.\nunable to remove snapshot/{ID} from the repository",
            Outcome.REFUSED,
            "Access Denied",
        )
        for status in (0, 3)
    },
}  # fmt: skip


@pytest.mark.parametrize(("status", "errors", "expected", "words"), CASES.values(), ids=CASES)
def test_the_outcome_and_its_cause(status, errors, expected, words):
    report = Report()
    for line in errors.splitlines():
        report.add(line)
    outcome, cause = report.verdict(status)
    assert outcome is expected
    assert words in cause
    assert not any(part in cause for part in ("{", "\n", ".go:", "goexit"))


async def run(script):
    return await program.run(["sh", "-c", f"exec >&2; {script}"], dict(os.environ), timeout=200)


async def test_an_early_line_of_a_long_output_counts():
    with pytest.raises(program.Incomplete, match="snapshots: x"):
        await run("echo could not load snapshots: x; yes another line | head -n 10000")


async def test_a_write_that_is_refused_again_and_again_ends_the_command():
    line = retry("Save(<data/1>)", "Access Denied.").strip()
    assert await run(f"echo '{line}'") == b""
    with pytest.raises(ResticError, match=r"^Save.*Access Denied") as raised:
        await run(f"while echo '{line}'; do sleep 0.01; done")
    assert raised.value.outcome is Outcome.REFUSED
