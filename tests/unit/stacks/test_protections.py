"""Seccomp profiles of Compose files, and who may add one."""

import json

import pytest

from flota.manager.controllers.stacks.file_guard import withhold_profiles
from flota.stacks.compose.loading import Source, load
from flota.stacks.editing import Deployed, read_edited
from flota.stacks.records import pack
from flota.stacks.translation.stack import translate
from flota.stacks.unapplied import LastRevisions
from flota.v1.stack_pb2 import StackRevision, StackSource, StoredRevision

PROFILE = {"defaultAction": "SCMP_ACT_ALLOW", "comment": "$HOME"}
FILE = "services: {db: {image: app, security_opt: [%s]}}"


def translated(folder, options, profile=None):
    (folder / "a.json").write_text(profile or json.dumps(PROFILE, indent=2))
    return translate(load([Source("compose.yml", FILE % options)], str(folder), {}, name="shop"), "shop")


def profile_of(stack):
    return json.loads(stack.services[0].task.container.seccomp_profile or "null")


@pytest.mark.parametrize(
    ("options", "profile"),
    [
        ("'seccomp:a.json'", PROFILE),
        ("seccomp=unconfined, seccomp=./a.json", PROFILE),
        ("seccomp=missing.json, seccomp=unconfined", None),
    ],
)
def test_the_last_seccomp_option_applies(tmp_path, options, profile):
    stack = translated(tmp_path, options)
    assert (profile_of(stack), stack.unapplied, stack.warnings) == (profile, {}, [])
    assert stack.services[0].task.container.seccomp_unconfined == (profile is None)


@pytest.mark.parametrize("text", ["{", "[]", "{}", json.dumps(PROFILE | {"comment": "x" * 500_000})], ids=len)
def test_an_unusable_profile_is_unapplied(tmp_path, text):
    stack = translated(tmp_path, "seccomp=a.json", text)
    assert (profile_of(stack), list(stack.unapplied)) == (None, ["seccomp shop_db"])


def test_an_edit_keeps_the_deployed_profile_and_reads_no_other(tmp_path):
    revision = StackRevision(services=translated(tmp_path, "seccomp=a.json").services)
    deployed = Deployed(StackSource(text=FILE % "seccomp=a.json", folder=str(tmp_path)), revision)
    assert profile_of(read_edited("shop", FILE % "seccomp=a.json", deployed)) == PROFILE
    assert list(read_edited("shop", FILE % "seccomp=./a.json", deployed).unapplied) == ["seccomp shop_db"]


@pytest.mark.parametrize(("service", "profile"), [("db", None), ("web", PROFILE)])
def test_an_operator_still_deploys_the_service_whose_profile_was_ignored(tmp_path, service, profile):
    warning = f"compose.yml:1: security_opt: seccomp=a.json ({service}) is ignored: tasks have no such setting"
    last = LastRevisions([StoredRevision(content=pack(StackRevision(stack="shop", warnings=[warning])))])
    stack = translated(tmp_path, "seccomp=a.json")
    withhold_profiles(stack, last)
    assert (profile_of(stack), bool(stack.unapplied)) == (profile, profile is None)
