"""The plan compares what runs with what will run. The answers are those of real Dockers (record_docker.py)."""

from dataclasses import replace

import pytest

from flota.admin.take_over.differences import difference_warnings
from flota.admin.take_over.fields import COMPARED, ENDPOINT, NOT_COMPARED
from flota.admin.take_over.images import image_warnings
from flota.admin.take_over.journal import Journal, Phase
from flota.admin.take_over.plan import make_plan
from tests.unit.admin.take_over.recordings import ANSWERS, FILE, project, recorded

VERSIONS = sorted(path.stem for path in ANSWERS.glob("*.json"))
KNOWN = [*COMPARED, *(path for paths in NOT_COMPARED.values() for path in paths)]


def changed(service, path, value, text=FILE):
    """The facts after a change in Docker alone."""
    answers = recorded()
    [place] = (found for found in answers["containers"] if found["Name"] == f"/s-{service}-1")
    *parents, name = path.split(".")
    for parent in parents:
        place = place[parent]
    place[name] = value(place[name]) if callable(value) else value
    return project(service, text, answers)


def unknown_fields(value, path=""):
    if path and not any(known.startswith(f"{path}.") for known in KNOWN):
        return set() if path in KNOWN else {path}
    found = set()
    for name, child in (value or {}).items():
        found |= unknown_fields(child, ENDPOINT if f"{path}.*" == ENDPOINT else f"{path}.{name}".lstrip("."))
    return found


@pytest.mark.parametrize("version", VERSIONS)
def test_every_field_is_compared_or_listed_as_irrelevant(version):
    assert [unknown_fields(container) for container in recorded(version)["containers"]] == [set()] * 4
    assert len(KNOWN) == len(set(KNOWN))


def test_a_new_field_is_noticed():
    new = {"HostConfig": {"Quota": 1}, "NetworkSettings": {"Networks": {"a.b": {"Speed": 1}}}}
    assert unknown_fields(new) == {"HostConfig.Quota", f"{ENDPOINT}.Speed"}


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("service", ["plain", "full", "host"])
def test_a_container_that_runs_as_its_file_says_has_no_differences(version, service):
    given = project(service, answers=recorded(version))
    assert [*difference_warnings(given), *image_warnings(given)] == []


@pytest.mark.parametrize("version", VERSIONS)
def test_a_shared_network_namespace_is_named(version):
    assert "shared network namespace" in " ".join(difference_warnings(project("sidecar", answers=recorded(version))))


@pytest.mark.parametrize(
    ("path", "value", "text"),
    [
        ("Config.Env", lambda old: [*old, "KEY=hunter2"], "the variables differ: KEY (only in Docker)"),
        ("Config.Cmd", ["--password", "hunter2"], "only Docker has the command"),
        ("Config.Entrypoint", ["login", "hunter2"], "the entrypoint differs from Docker's"),
        ("Config.User", "33", "the user is 33 in Docker, but "),
        ("Config.Healthcheck", {"Test": ["CMD", "ping", "hunter2"]}, "only Docker has the health check"),
        ("HostConfig.Memory", 200 << 20, "the memory limit is 200MiB in Docker, but unset in flota"),
        ("HostConfig.CpusetCpus", "0-1", "the set of CPUs (cpuset) is 0-1 in Docker, but unset in flota"),
        ("HostConfig.CapAdd", ["CAP_SYS_TIME"], "the added capabilities differ: SYS_TIME (only in Docker)"),
        ("HostConfig.RestartPolicy.Name", "no", "the restart policy is no in Docker, but always in flota"),
        ("HostConfig.LogConfig.Config", {"splunk-token": "hunter2"}, "the log options differ: splunk-token (only in"),
        ("NetworkSettings.Networks.monitoring", {}, "the networks differ: monitoring (only in Docker)"),
        ("NetworkSettings.Networks.s_default.Aliases", ["old"], "the aliases on network s_default differ: old (only"),
    ],
)
def test_a_setting_that_only_docker_has_is_named_without_its_secrets(path, value, text):
    [warning] = difference_warnings(changed("plain", path, value))
    assert warning.startswith(f"service plain: {text}")
    assert "hunter2" not in warning


@pytest.mark.parametrize(
    ("old", "new", "text"),
    [
        ("TOKEN: hunter2", "TOKEN: hunter3, MODE: a", "MODE (only in flota); TOKEN (with another value)"),
        ('"127.0.0.1:8080:80"', '"8080:80"', "only one address differ: 127.0.0.1:8080 (only in Docker)"),
        ("/data:ro", "/data", "the read-only mounts differ: /data (only in Docker)"),
        ("/dev/null:", "/dev/zero:", "the devices differ: /dev/null (only in Docker); /dev/zero (only in flota)"),
        ("172.29.0.10", "172.29.0.11", "on network back is 172.29.0.10 in Docker, but 172.29.0.11 in flota"),
        ("cpus: 0.5", "cpus: 2", "the CPU limit is 0.5 in Docker, but 2 in flota"),
    ],
)
def test_an_edit_of_the_file_is_named(old, new, text):
    [warning] = difference_warnings(project("full", FILE.replace(old, new)))
    assert warning.endswith(text)


@pytest.mark.parametrize(
    ("keys", "path", "value"),
    [
        ("cpu_quota: 50000", "HostConfig.CpuQuota", 50000),
        ("domainname: a.b", "Config.Domainname", "a.b"),
        ("device_cgroup_rules: ['c 1:3 r']", "HostConfig.DeviceCgroupRules", ["c 1:3 r"]),
    ],
)
def test_a_key_that_both_apply_is_no_difference(keys, path, value):
    text = FILE.replace("  plain:\n", f"  plain:\n    {keys}\n")
    assert not list(difference_warnings(changed("plain", path, value, text)))
    assert list(difference_warnings(project("plain", text)))


def test_the_restart_policy_that_an_interrupted_take_over_has_cleared_is_no_difference():
    given = changed("plain", "HostConfig.RestartPolicy.Name", "no")
    assert "restart policy" in " ".join(make_plan(given).warnings)
    assert "restart policy" not in " ".join(make_plan(replace(given, journal=Journal(Phase.STOPPING))).warnings)


def unhealthy(given):
    return [refusal for refusal in make_plan(given).refusals if "unhealthy" in refusal]


@pytest.mark.parametrize("version", VERSIONS)
def test_an_unhealthy_container_is_refused_with_two_ways_on(version):
    [refusal] = unhealthy(project("full", answers=recorded(version)))
    assert "Repair" in refusal
    assert "give service full healthcheck: {disable: true}" in refusal


def test_no_refusal_if_the_check_will_not_fail_in_flota():
    assert not unhealthy(project("full", FILE.replace('test: "false"', "disable: true")))
    assert not unhealthy(project("full", FILE.replace('test: "false"', 'test: "true"')))
    assert not unhealthy(project("full", FILE.replace("hostname: shop", "scale: 0")))
    assert not unhealthy(changed("full", "State.Health.Status", "starting"))
    # Docker calls these unhealthy because it does not check them.
    assert not unhealthy(changed("full", "State.Status", "exited"))
    assert not unhealthy(changed("full", "State.Status", "paused"))


def test_another_image_is_named():
    given = replace(project("plain", FILE.replace("postgres:17", "postgres:18")), images={})
    assert list(image_warnings(given)) == [
        "service plain: the image is postgres:17 in Docker, but postgres:18 in flota"
    ]


@pytest.mark.parametrize(
    ("fields", "finding", "effect"),
    [
        ({"has_tag_moved": True, "registry_digest": "sha256:1"}, "postgres:17 has moved", "next deploy upgrades"),
        ({"has_tag_moved": True}, "postgres:17 has moved", "next deploy may upgrade"),
        ({"why_tag_unchecked": "no answer"}, "cannot check whether the tag postgres:17 has moved", "may upgrade"),
    ],
)
def test_a_moved_tag_is_named_with_the_line_that_pins_it(fields, finding, effect):
    given = project("plain")
    given.images = {"s_plain": given.images["s_plain"]._replace(pin="sha256:1", **fields)}
    [warning] = image_warnings(given)
    assert finding in warning
    assert effect in warning
    assert warning.endswith("image: postgres:17@sha256:1")
