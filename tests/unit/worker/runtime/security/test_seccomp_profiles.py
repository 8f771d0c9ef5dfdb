"""Custom seccomp profiles: which rules apply to a container, and validation."""

import json
from dataclasses import replace
from typing import Any

import pytest

from flota.worker.runtime.container import BadContainer
from flota.worker.runtime.security.seccomp_profiles import BadProfile, chosen
from tests.unit.worker.runtime.bundles import MACHINE, configuration, container

ALLOW, ERRNO = "SCMP_ACT_ALLOW", "SCMP_ACT_ERRNO"
PROFILE: dict[str, Any] = {
    "defaultAction": ERRNO,
    "defaultErrnoRet": 1,
    "archMap": [{"architecture": "SCMP_ARCH_X86_64", "subArchitectures": ["SCMP_ARCH_X86"]}],
    "syscalls": [
        {"names": ["read", "write"], "action": ALLOW, "comment": "all"},
        {"name": "old", "action": ALLOW, "args": None},
        {"names": ["ptrace"], "action": ALLOW, "includes": {"minKernel": "4.8"}},
        {"names": ["future"], "action": ALLOW, "includes": {"minKernel": "7.0"}},
        {"names": ["mount"], "action": ALLOW, "includes": {"caps": ["CAP_SYS_ADMIN"]}},
        {"names": ["clone3"], "action": ERRNO, "errnoRet": 38, "excludes": {"caps": ["CAP_SYS_ADMIN"]}},
        {"names": ["cacheflush"], "action": ALLOW, "includes": {"arches": ["arm64"]}},
    ],
}


def names(*capabilities: str, architecture: str = "x86_64") -> list[str]:
    profile = chosen(json.dumps(PROFILE), capabilities, architecture, "6.1.0-13-amd64")
    return [name for rule in profile["syscalls"] for name in rule["names"]]


def test_rules_apply_by_capability_architecture_and_kernel_version() -> None:
    assert names() == ["read", "write", "old", "ptrace", "clone3"]
    assert names("CAP_SYS_ADMIN") == ["read", "write", "old", "ptrace", "mount"]
    assert names(architecture="aarch64")[-1] == "cacheflush"
    profile = chosen(json.dumps(PROFILE), (), "x86_64", "6.1.0")
    assert (profile["architectures"], profile["defaultErrnoRet"]) == (["SCMP_ARCH_X86_64", "SCMP_ARCH_X86"], 1)
    assert profile["syscalls"][0] == {"names": ["read", "write"], "action": ALLOW}


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("{", "it is no JSON"),
        ("[" * 100_000, "it is no JSON"),
        ("[]", "an object with defaultAction"),
        ('{"defaultAction": []}', r"invalid action \[\]"),
        (json.dumps({"defaultAction": ERRNO, "syscalls": [{"name": "x", "action": {}}]}), "invalid action {}"),
        ("{}", "invalid action None: one of"),
        (json.dumps({"defaultAction": ERRNO, "syscalls": [{"names": ["x"], "action": "SCMP_ACT_NOTIFY"}]}), "NOTIFY"),
        (json.dumps({"defaultAction": ERRNO, "syscalls": {}}), "invalid syscalls {}: a list is needed"),
        (json.dumps({"defaultAction": ERRNO, "syscalls": [{"names": [7], "action": ALLOW}]}), r"invalid names \[7\]"),
    ],
)
def test_an_invalid_profile_is_refused_with_the_reason(text: str, why: str) -> None:
    with pytest.raises(BadProfile, match=why):
        chosen(text, (), "x86_64", "6.1.0")


def test_a_container_can_have_custom_seccomp_and_apparmor_profiles() -> None:
    config = configuration(container(command=["x"], seccomp_profile=json.dumps(PROFILE)))
    assert config["linux"]["seccomp"]["syscalls"][0]["names"] == ["read", "write"]
    with pytest.raises(BadContainer, match="invalid seccomp profile: it is no JSON"):
        configuration(container(command=["x"], seccomp_profile="{"))
    wanted = container(command=["x"], apparmor="mine")
    assert configuration(wanted, replace(MACHINE, apparmor=True))["process"]["apparmorProfile"] == "mine"
    with pytest.raises(BadContainer, match="the AppArmor profile mine is asked for, and this node has no AppArmor"):
        configuration(wanted)


@pytest.mark.parametrize("key", ["includes", "excludes"])
def test_a_nested_list_of_capabilities_is_refused(key: str) -> None:
    rule = {"name": "x", "action": ALLOW, key: {"caps": [["CAP_KILL"]]}}
    with pytest.raises(BadProfile, match="invalid caps"):
        chosen(json.dumps({"defaultAction": ERRNO, "syscalls": [rule]}), (), "x86_64", "6.1.0")
