"""The keys that Docker Swarm lacks or ignores are applied, silent or refused, and only where they are new."""

import copy

import pytest

from flota.specs.containers.container_settings import command_line
from flota.stacks.late_keys import is_reported, refuse_never_pulled, withhold
from flota.stacks.model import Stack, StackState
from flota.stacks.plan import plan
from flota.stacks.records import pack
from flota.stacks.translation.stack import translate
from flota.stacks.translation.to_compose import service_tree
from flota.stacks.unapplied import LastRevisions, judge
from flota.v1.objects_pb2 import Service
from flota.v1.stack_pb2 import StackRevision, StackSource, StoredRevision
from flota.v1.types_pb2 import RestartPolicy
from tests.unit.stacks.helpers import project, spec, stack

FILE = "services: {web: {image: x, %s}}\n"
# A key, and what an export shows of it.
APPLIED = {
    "cpu_quota: 25000": {"deploy": {"replicas": 1, "resources": {"limits": {"cpus": "0.25"}}}},
    "cpu_quota: 25000, cpu_period: 50000": {"deploy": {"replicas": 1, "resources": {"limits": {"cpus": "0.5"}}}},
    "cpu_shares: 512": {"cpu_shares": 512},
    "cpuset: 0-1": {"cpuset": "0-1"},
    "cpuset: 0": {"cpuset": "0"},
    "cgroup: private": {"cgroup": "private"},
    "cgroup: host": {"cgroup": "host"},
    "device_cgroup_rules: ['c 1:3 mr']": {"device_cgroup_rules": ["c 1:3 mr"]},
    "blkio_config: {device_write_bps: [{path: /dev/a, rate: 1k}]}": {
        "blkio_config": {"device_write_bps": [{"path": "/dev/a", "rate": 1024}]}
    },
    "domainname: example.org": {"sysctls": {"kernel.domainname": "example.org"}},
    "entrypoint: []": {"entrypoint": []},
}
REFUSED = [
    "mac_address: '02:42:ac:11:65:43'", "networks: {default: {priority: 1}}", "runtime: nvidia",
    "oom_kill_disable: true", "devices: [nvidia.com/gpu=all]", "networks: {default: {ipv6_address: 'fd00::9'}}",
    "blkio_config: {weight: 300}", "blkio_config: {device_read_bps: [{path: a, rate: 1}]}", "cpu_quota: 20000, cpus: 1",
    "cpu_quota: 1", "cpu_shares: much", "cpuset: 2-1", "device_cgroup_rules: [all]", "pull_policy: sometimes",
    "security_opt: ['systempaths=unconfined']", "network_mode: lan", "volumes: ['/a:/a:ro,U']", "cgroupns_mode: host",
]  # fmt: skip
# A key with an invalid value, the warning of 0.11.0, and the key with a valid value.
INVALID = [
    ("restart: unless_stopped", "c.yml:1: services.web.restart: it is ignored: 'a' is not allowed", "restart: always"),
    ("tmpfs: [run]", "c.yml:1: services.base.tmpfs[0]: it is ignored: invalid value", "tmpfs: [/run]"),
    ("tmpfs: '/a:fast'", "tmpfs (web, /a): fast is ignored: a tmpfs has no such option", "tmpfs: '/a:exec'"),
    ("tmpfs: /a, volumes: ['/b:/a']", "c.yml:1: services.web.tmpfs: /a is ignored: another", "tmpfs: /a"),
    ("dns: resolver", "c.yml:1: services.web.dns: DNS server 'resolver' is ignored, because", "dns: 192.0.2.1"),
    ("devices: [fuse]", "c.yml:1: services.web.devices[0]: it is ignored: invalid", "devices: [/dev/a, /dev/b:/dev/a]"),
    ("extra_hosts: [db]", "c.yml:1: services.web.extra_hosts[0]: 'db' is ignored", "extra_hosts: [db=192.0.2.1]"),
    ("ports: [{published: 81}]", "c.yml:1: services.web.ports[0]: the port is ignored", "ports: [{target: 81}]"),
    ("shm_size: lots", "c.yml:1: services.web.shm_size: it is ignored: invalid value", "shm_size: 1m"),
    ("stop_signal: '99'", "c.yml:1: services.web.stop_signal: stop signal 99 is ignored", "stop_signal: '9'"),
    (
        "scale: 2, networks: {default: {ipv4_address: 10.9.0.9}}",
        "c.yml:1: services.web.networks: 10.9.0.9 is ignored, because only",
        "networks: {default: {ipv4_address: 10.9.0.9}}",
    ),
]
WITHOUT_EFFECT = [
    "expose: [80]", "pull_policy: always", "pull_policy: missing", "pull_policy: every_12h", "runtime: runc",
    "network_mode: bridge", "security_opt: ['label:type:x']", "cpu_period: 50000", "cpu_quota: -1",
    "cpu_shares: 0", "oom_kill_disable: false", "command: []", "networks: {default: {priority: 0}}",
    "deploy: {placement: {preferences: [{spread: node.id}]}}",
]  # fmt: skip


def deployed(keys, *past, running=""):
    """Judge a file for a service that runs with the keys `running`. Return the stack, the refusal and its revision."""
    made = Stack.from_message("s", stack(FILE % keys).to_message())
    state = StackState({} if running is None else {"s_web": Service(spec=spec(running))})
    made.unapplied, refusal = judge(made, state, LastRevisions.before(made, state, past))
    withhold(made, state)
    revision = StackRevision(
        stack="s", services=made.services, unapplied=made.unapplied, lists_unapplied=True, lists_keys=True
    )
    return made, refusal, StoredRevision(content=pack(revision))


def of_0_11(source="", *warnings):
    revision = StackRevision(stack="s", services=[spec("")], warnings=warnings, lists_warnings=True)
    return StoredRevision(content=pack(revision), compose=StackSource(text=source))


@pytest.mark.parametrize("keys", APPLIED)
def test_a_new_key_is_applied(keys):
    for past, running in (([], None), ([of_0_11(FILE % "")], "")):
        made, refusal, _ = deployed(keys, *past, running=running)
        assert (refusal, made.unapplied, made.warnings) == ("", {}, [])
        assert service_tree(made.services[0], "s", {}, {}).items() >= APPLIED[keys].items()


@pytest.mark.parametrize("keys", APPLIED)
@pytest.mark.parametrize("evidence", ["source", "warning"])
def test_a_key_that_was_ignored_changes_nothing_until_it_is_added_again(keys, evidence):
    warning = f"c.yml:1: {keys.partition(':')[0]} (db, web) is ignored: tasks have no such setting"
    revision = of_0_11(FILE % keys) if evidence == "source" else of_0_11("", warning)
    for _ in range(2):
        made, refusal, revision = deployed(keys, revision)
        assert (refusal, made.services, len(made.unapplied)) == ("", [spec("")], 1)
    _, _, revision = deployed("", revision)
    made, refusal, _ = deployed(keys, revision)
    assert (refusal, made.services, made.unapplied) == ("", [spec(keys)], {})


def test_a_variable_without_a_value_unsets_the_images_only_where_it_is_new():
    keys, running = "environment: [B, A=1]", "environment: [A=1]"
    for past, before in (([], None), ([deployed(running)[2]], running)):
        assert deployed(keys, *past, running=before)[0].services[0].task.container.env == ["A=1", "B"]
    revision = of_0_11()
    for _ in range(2):
        made, refusal, revision = deployed(keys, revision, running=running)
        assert (refusal, made.services, list(filter(is_reported, made.unapplied))) == ("", [spec(running)], [])


def test_a_withheld_key_is_applied_with_another_value():
    _, _, revision = deployed("cpu_shares: 2", of_0_11(FILE % "cpu_shares: 2"))
    assert deployed("cpu_shares: 3", revision)[0].services == [spec("cpu_shares: 3")]


def test_a_key_that_a_service_runs_with_is_never_taken_away():
    keys = "cpu_quota: 25000"
    assert deployed(keys, of_0_11(FILE % keys), running=keys)[0].services == [spec(keys)]


def test_a_service_of_dockers_deploy_keeps_what_swarm_has_ignored():
    made, refusal, _ = deployed("domainname: a, external_links: [b], cpu_shares: 2")
    assert (refusal, made.services) == ("", [spec("cpu_shares: 2")])


@pytest.mark.parametrize("keys", REFUSED)
def test_a_key_is_refused_only_where_it_is_new(keys):
    assert "c.yml:1: " in deployed(keys, running=None)[1]
    assert "is not supported" in deployed(keys, deployed("")[2])[1]
    _, refusal, revision = deployed(keys, of_0_11(FILE % keys))
    assert (refusal, deployed(keys, revision)[1]) == ("", "")


@pytest.mark.parametrize(("keys", "warning", "valid"), INVALID)
def test_an_invalid_value_is_refused_only_where_it_is_new(keys, warning, valid):
    assert "c.yml:1: " in deployed(keys, running=None)[1]
    for before in (deployed(valid, running=None), (None, "", of_0_11(FILE % ""))):
        assert before[1] == ""
        assert "(web) has an invalid value" in deployed(keys, before[2])[1]
    # The service of Docker's client has no revision.
    for past in ([of_0_11(FILE % keys)], [of_0_11("", warning)], []):
        made, refusal, revision = deployed(keys, *past)
        assert (refusal, len(made.unapplied), deployed(keys, revision)[1]) == ("", 1, "")


@pytest.mark.parametrize(
    ("texts", "is_refused"),
    [
        ([FILE % "restart: often", FILE % "restart: always"], False),
        ([FILE % "restart: always", FILE % "restart: often"], True),
        ([FILE % "tmpfs: [a]", FILE % "tmpfs: !override [/a]"], False),
        ([FILE % "tmpfs: [a]", FILE % "tmpfs: [/a]"], True),
        (["services: {web: {image: x}, off: {image: x, restart: often, profiles: [p]}}"], False),
        (["services: {web: {extends: off, profiles: !reset []}, off: {image: x, restart: a, profiles: [p]}}"], True),
        ([FILE % "build: {extra_hosts: [db]}"], False),
        (["services: {web: {build: {extra_hosts: [db]}}}"], True),
    ],
)
def test_an_invalid_value_counts_only_if_it_stays(texts, is_refused):
    assert bool(translate(project(*texts), "s", preview=True).unapplied) == is_refused


@pytest.mark.parametrize("keys", WITHOUT_EFFECT)
def test_a_key_that_changes_no_result_causes_no_finding(keys):
    made = stack(FILE % keys + "networks: {default: {driver: bridge}}")
    assert (made.services, made.warnings, made.unapplied, made.applied_keys) == ([spec("")], [], {}, set())


def test_the_runtime_nvidia_is_accepted_beside_gpus():
    assert not stack(FILE % "runtime: nvidia, gpus: all").unapplied


@pytest.mark.parametrize(
    ("keys", "expected"),
    [("entrypoint: []", "c"), ("entrypoint: '', command: z", "z"), ("command: []", "e c"), ("entrypoint: ['']", "")],
)
def test_empty_commands_mean_what_they_do_in_docker(keys, expected):
    assert command_line(spec(keys).task.container, ["e"], ["c"]) == expected.split()


@pytest.mark.parametrize(("word", "condition"), [("always", "ANY"), ("unless-stopped", "ANY"), ("no", "NONE")])
def test_a_restart_policy_takes_the_words_of_restart(word, condition):
    made = spec(f"deploy: {{restart_policy: {{condition: {word}}}}}")
    assert made.task.restart.condition == getattr(RestartPolicy, f"CONDITION_{condition}")


@pytest.mark.parametrize(
    ("options", "device"), [("o: bind, device: ./d", "/p/d"), ("o: bind, device: /d", "/d"), ("device: ':/d'", ":/d")]
)
def test_a_bound_device_starts_at_the_projects_folder(options, device):
    made = spec("volumes: ['v:/v']", f"volumes: {{v: {{driver_opts: {{type: none, {options}}}}}}}")
    assert made.task.container.mounts[0].volume_driver.options["device"] == device


def test_a_commit_cannot_skip_the_registry():
    made = stack(FILE % "pull_policy: never")
    refuse_never_pulled(made)
    assert (made.applied_keys, len(made.unapplied)) == (set(), 1)


class Chain:
    """A stack in which api depends on app, and app on db."""

    def __init__(self):
        self.running = {}
        self.deploy(1)

    def deploy(self, version, restart="true", app="x", writes=("s_db", "s_app", "s_api", "s_other")):
        """Return the services that the plan restarts. The deploy stops after those in `writes`."""
        made = stack(f"""services:
          db: {{image: 'db:{version}'}}
          app: {{image: {app}, depends_on: {{db: {{restart: {restart}}}}}}}
          api: {{image: x, depends_on: {{app: {{restart: {restart}}}}}}}
          other: {{image: x, depends_on: [db]}}""")
        steps = [step for step in plan(made, StackState(copy.deepcopy(self.running))).steps if step.kind == "service"]
        self.running.update({step.name: Service(spec=step.spec) for step in steps if step.name in writes})
        return [step.name for step in steps if step.action != "same" and step.restarts]


def test_dependents_restart_with_an_updated_dependency():
    chain = Chain()
    assert chain.deploy(1) == []
    assert chain.deploy(2) == chain.deploy(3) == ["s_app", "s_db"]
    assert chain.deploy(3, app="y") == chain.deploy(3) == ["s_api", "s_app"]
    assert chain.deploy(3) == chain.deploy(3, "false") == []
    assert chain.deploy(4, "false") == ["s_db"]
    assert chain.deploy(4) == []


@pytest.mark.parametrize("app", ["x", "y"])
def test_the_next_deploy_makes_up_the_restarts_of_one_that_has_stopped(app):
    chain = Chain()
    chain.deploy(2, app=app, writes=["s_db"])
    assert chain.deploy(2) == ["s_app"]
    assert chain.deploy(2) == []
    chain.deploy(3, app="z", writes=["s_db", "s_app"])
    assert chain.deploy(3, app="z") == ["s_api"]


def test_a_new_dependent_owes_no_restart():
    chain = Chain()
    chain.deploy(2)
    del chain.running["s_app"], chain.running["s_api"]
    assert chain.deploy(2) == chain.deploy(2) == []


def test_a_dependency_that_was_updated_by_hand_restarts_nothing():
    chain = Chain()
    chain.deploy(2)
    chain.running["s_db"].spec.task.force_update += 1
    assert chain.deploy(2) == []
