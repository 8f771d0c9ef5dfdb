"""Seccomp profiles of Compose files, and when they start to apply."""

import json

import pytest

from flota.stacks.compose.loading import Source, load
from flota.stacks.editing import Deployed, read_edited
from flota.stacks.model import StackState
from flota.stacks.records import pack
from flota.stacks.translation.stack import translate
from flota.stacks.unapplied import LastRevisions, judge, settle_profiles
from flota.v1.objects_pb2 import Service
from flota.v1.stack_pb2 import StackRevision, StackSource, StoredRevision
from tests.unit.stacks.helpers import stack as stack_of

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


def deployed_after_0_10(stack, warned_of="db", source="", running=""):
    """Apply the verdict to `stack`, and return the refusal and the warnings."""
    warning = f"compose.yml:1: security_opt: seccomp=a.json ({warned_of}) is ignored: tasks have no such setting"
    service = Service(spec=stack.services[0])
    service.spec.task.container.seccomp_profile = running
    revision = StackRevision(stack="shop", services=[service.spec], warnings=[warning] if warned_of else [])
    last = LastRevisions([StoredRevision(content=pack(revision), compose=StackSource(text=source))])
    state = StackState(services={"shop_db": service})
    stack.unapplied, refusal = judge(stack, state, last)
    return refusal, settle_profiles(stack, state)


@pytest.mark.parametrize(
    ("warned_of", "source", "waits"),
    [
        ("db", "", True),
        ("", "seccomp=a.json", True),
        ("web", "seccomp=a.json", False),
        ("", "seccomp:unconfined", False),
    ],
)
def test_a_profile_that_was_ignored_does_not_start_by_surprise(tmp_path, warned_of, source, waits):
    stack = translated(tmp_path, "seccomp=a.json")
    refusal, warnings = deployed_after_0_10(stack, warned_of, source)
    assert (refusal, profile_of(stack), list(stack.unapplied)) == (
        "",
        None if waits else PROFILE,
        ["seccomp shop_db"] * waits,
    )
    assert ["--seccomp-profile FILE shop_db" in warning for warning in warnings] == [True] * waits


def test_a_profile_that_an_admin_has_started_stays_and_follows_its_file(tmp_path):
    running = json.dumps(PROFILE, indent=2)
    same = translated(tmp_path, "seccomp=a.json")
    assert deployed_after_0_10(same, running=running) == ("", [])
    assert (same.services[0].task.container.seccomp_profile, same.unapplied) == (running, {})
    changed = translated(tmp_path, "seccomp=a.json", '{"defaultAction": "SCMP_ACT_LOG"}')
    deployed_after_0_10(changed, running=running)
    assert profile_of(changed) == {"defaultAction": "SCMP_ACT_LOG"}
    assert "cannot read" in deployed_after_0_10(translated(tmp_path, "seccomp=none.json"), running=running)[0]


@pytest.mark.parametrize("option", ["r0", "readonly", "RO", "z,read-only"])
def test_an_unknown_option_that_leaves_a_mount_writable_is_unapplied(option):
    made = stack_of(f"services: {{a: {{image: x, volumes: ['/srv:/d:{option}']}}, b: {{extends: a}}}}")
    assert sorted(made.unapplied) == ["access s_a /d", "access s_b /d"]


@pytest.mark.parametrize("option", ["ro", "Z", "cached,z", "delegated", "rshared", "nocopy", "rw,z"])
def test_dockers_options_and_a_stated_access_are_applied(option):
    assert not stack_of(f"services: {{a: {{image: x, volumes: ['/srv:/d:{option}']}}}}").unapplied


@pytest.mark.parametrize(
    ("options", "is_unapplied"),
    [
        ("encrypt: ''", True),
        ("Encrypted: 'true'", True),
        ("com.docker.network.driver.encryption: 'true'", True),
        ("encrypt: 'false'", False),
        ("encrypt: '', encrypted: ''", False),
        ("com.docker.network.driver.overlay.vxlanid_list: '4097', com.docker.network.bridge.enable_icc: 'true'", False),
        ("com.docker.network.windowsshim.interface: a, com.docker.network.driver.mtu: 1400, foo: bar", False),
    ],
)
def test_a_mistyped_encryption_is_unapplied(options, is_unapplied):
    made = stack_of(f"services: {{a: {{image: x}}}}\nnetworks: {{default: {{driver_opts: {{{options}}}}}}}")
    assert list(made.unapplied) == ["encryption s_default"] * is_unapplied


@pytest.mark.parametrize("was_read_only", [False, True])
def test_a_mount_that_docker_has_deployed_passes_only_if_it_is_writable_already(was_read_only):
    made = stack_of("services: {a: {image: x, volumes: ['/srv:/d:r0']}}")
    running = Service(spec=made.services[0])
    running.spec.task.container.mounts[0].read_only = was_read_only
    assert bool(judge(made, StackState(services={"s_a": running}), LastRevisions([])).refusal) == was_read_only


@pytest.mark.parametrize(("runtime", "is_refused"), [("io.containerd.runc.v2", False), ("io.containerd.kata.v2", True)])
def test_dockers_default_runtime_is_no_protection(runtime, is_refused):
    assert bool(stack_of(f"services: {{db: {{image: app, runtime: {runtime}}}}}").unapplied) == is_refused
